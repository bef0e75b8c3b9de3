//! Finds and downloads the scheduled backups in an object store.

use anyhow::Context as _;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::with_progress;
use sandkeeper_store::{BackupId, BackupStore, StoreUrl};
use sandkeeper_system::unix_time;
use tempfile::NamedTempFile;

/// The backups of all clusters in a store with their sizes, oldest first.
pub async fn all(url: &StoreUrl) -> anyhow::Result<Vec<(BackupId, u64)>> {
    let store = BackupStore::open(url).await?;
    let mut found = Vec::new();
    for cluster in store.clusters().await? {
        found.extend(store.list(cluster).await?);
    }
    found.sort_unstable();
    Ok(found)
}

/// When a backup began, for people.
pub fn time_of(id: BackupId) -> String {
    human::moment(unix_time::to_nanos(id.time))
}

/// Downloads a backup to a private temporary file.
pub async fn fetch(url: &StoreUrl, id: BackupId) -> anyhow::Result<NamedTempFile> {
    let store = BackupStore::open(url).await?;
    let file = tempfile::Builder::new().prefix("sandkeeper-backup-").tempfile();
    let file = file.context("cannot create a temporary file; TMPDIR sets the directory")?;
    with_progress("downloading the backup", store.download(id, file.path())).await?;
    Ok(file)
}
