//! Scheduled backups in an object store: `sandkeeper cluster list-backups`, and the download for a restore.

use std::path::Path;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, Output, note};
use sandkeeper_setup::stored_backups::{all, fetch, time_of};
use sandkeeper_store::{BackupId, StoreUrl};
use serde::Serialize;
use tempfile::NamedTempFile;

#[derive(Serialize)]
struct ShownList {
    backups: Vec<Shown>,
}

#[derive(Serialize)]
struct Shown {
    time: String,
    cluster_id: String,
    revision: u64,
    bytes: u64,
    url: String,
}

/// Prints [`all`].
pub async fn list(url: &str, output: Output) -> Result<(), CliError> {
    let url = url.parse::<StoreUrl>();
    let url = url.map_err(|error| CliError::Usage(format!("invalid store URL: {}", error.reason())))?;
    let found = all(&url).await?;
    let shown = |(id, bytes): (BackupId, u64)| Shown {
        time: time_of(id),
        cluster_id: id.cluster.to_string(),
        revision: id.revision,
        bytes,
        url: id.url(&url),
    };
    let backups: Vec<_> = found.into_iter().map(shown).collect();
    if !output.is_table() {
        return output.value(&ShownList { backups });
    }
    if backups.is_empty() {
        note(format!("{url} has no backups"));
        return Ok(());
    }
    let row = |backup: Shown| {
        vec![backup.time, backup.revision.to_string(), human::bytes(backup.bytes), backup.url]
    };
    output::text(&output::table(&["TIME", "REVISION", "SIZE", "URL"], backups.into_iter().map(row)))
}

/// If `source` is a URL, downloads that backup to a private temporary file. Dropping the file removes it.
pub(super) async fn download(source: &Path) -> Result<Option<NamedTempFile>, CliError> {
    let Some(url) = source.to_str().filter(|text| text.contains("://") && !source.exists()) else {
        return Ok(None);
    };
    let (url, id) = BackupId::from_url(url).map_err(|why| {
        CliError::Usage(format!(
            "invalid backup URL: {why}; `sandkeeper cluster list-backups STORE` shows the URLs"
        ))
    })?;
    Ok(Some(fetch(&url, id).await?))
}
