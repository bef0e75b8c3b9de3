//! `sandkeeper cluster backup` and `restore`.

pub mod stored;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Error, anyhow};
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{self, Output, with_progress};
use sandkeeper_client::{BackupStream, Client};
use sandkeeper_commands::support::destination::Destination;
use sandkeeper_control::backup::{self, BackupInfo, RestoredInfo};
use sandkeeper_control::internal::backup_contents::{RestoredNode, restored_node};
use sandkeeper_daemons::node_name::new_node_name;
use sandkeeper_setup::ca_directory::CaDirectory;
use sandkeeper_system::unix_time;
use sandkeeper_vocabulary::nanos;
use serde::Serialize;
use tokio::io::AsyncWriteExt as _;

pub use self::stored::list;

/// A backup's summary, for table and JSON output.
#[derive(Serialize)]
struct ShownBackup {
    file: PathBuf,
    bytes: u64,
    cluster_id: String,
    revision: u64,
    last_event_time: String,
    history_digest: String,
    state_digest: String,
    sandboxes: usize,
    agents: usize,
    volumes: usize,
    volume_snapshots: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_store: Option<String>,
    /// The earliest time at which the store may delete the backup's checkpoints. Known only when the backup is taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    volumes_usable_until: Option<String>,
}

impl ShownBackup {
    fn new(file: &Path, info: &BackupInfo) -> Self {
        Self {
            file: file.to_owned(),
            bytes: info.bytes,
            cluster_id: info.cluster_id.clone(),
            revision: info.digests.revision,
            last_event_time: human::moment(info.last_event_nanos),
            history_digest: info.digests.history.to_string(),
            state_digest: info.digests.state.to_string(),
            sandboxes: info.sandboxes,
            agents: info.agents,
            volumes: info.volumes,
            volume_snapshots: info.volume_snapshots,
            volume_store: info.volume_store.clone(),
            volumes_usable_until: None,
        }
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = vec![
            ("file", self.file.display().to_string()),
            ("size", human::bytes(self.bytes)),
            ("cluster", self.cluster_id.clone()),
            ("revision", self.revision.to_string()),
            ("last event", self.last_event_time.clone()),
            ("history digest", human::short(&self.history_digest)),
            ("state digest", human::short(&self.state_digest)),
            ("sandboxes", self.sandboxes.to_string()),
            ("agents", self.agents.to_string()),
        ];
        if self.volumes + self.volume_snapshots > 0 {
            rows.push(("volumes", self.volumes.to_string()));
            rows.push(("volume snapshots", self.volume_snapshots.to_string()));
            rows.push(("volume data", self.volume_data()));
        }
        rows
    }

    /// Where the data of the volumes is, and for how long.
    fn volume_data(&self) -> String {
        match (&self.volume_store, &self.volumes_usable_until) {
            (Some(store), Some(time)) => format!("not in this file; in {store} until at least {time}"),
            (Some(store), None) => {
                format!("not in this file; in {store} for at least --volume-retention after the backup")
            }
            (None, _) => {
                "not in this file; only on the agents, because the cluster has no volume store".to_owned()
            }
        }
    }
}

/// Downloads a backup, verifies it by reading it back from disk, and delivers it to `file`.
pub async fn back_up(file: PathBuf, client: Client, output: Output) -> Result<(), CliError> {
    let destination = Destination::new(&file, "the backup")?;
    let is_stream = destination.is_stream();
    let started = unix_time::now_nanos();
    let stream = with_progress("waiting for a control node to take a snapshot", client.backup()).await?;
    let what = format!("downloading {} from {}", human::bytes(stream.header().bytes), stream.server());
    let retention = i64::try_from(stream.header().volume_retention_seconds).unwrap_or(i64::MAX);
    let usable_until = human::moment(started.saturating_add(retention.saturating_mul(nanos::SECOND)));
    let part = destination.temporary_file()?;
    // Handle signals, so that an interrupted download removes its partial file.
    let mut interrupt = Interrupt::listen()?;
    interrupt.unless(with_progress(&what, download(stream, &client, part.path()))).await?;
    let downloaded = part.path().to_owned();
    let verified =
        with_progress("verifying the backup", blocking_or_fail(move || Ok(backup::verify(&downloaded)?)));
    let mut shown = ShownBackup::new(&file, &interrupt.unless(verified).await?);
    interrupt
        .unless(with_progress(
            "writing the backup",
            blocking_or_fail(move || destination.deliver(part, "the backup")),
        ))
        .await?;
    shown.volumes_usable_until = shown.volume_store.is_some().then_some(usable_until);
    if is_stream {
        // Standard output may be the backup itself.
        output::note(output::fields(shown.rows()));
        return Ok(());
    }
    if output.is_table() { output::text(&output::fields(shown.rows())) } else { output.value(&shown) }
}

/// Downloads a backup. If its node fails, starts over with a new backup, at most twice.
async fn download(mut stream: BackupStream, client: &Client, part: &Path) -> Result<(), CliError> {
    for _ in 0..2 {
        let server = stream.server().to_owned();
        match fetch(stream, part).await {
            Err(CliError::Client(error)) if error.refusal().is_none() => {
                output::note(format!("warning: the download from {server} failed; starting again"));
                stream = client.backup().await?;
            }
            done => return done,
        }
    }
    fetch(stream, part).await
}

async fn fetch(mut stream: BackupStream, part: &Path) -> Result<(), CliError> {
    let failed = || format!("cannot write {}", part.display());
    let mut file =
        tokio::fs::File::options().write(true).truncate(true).open(part).await.with_context(failed)?;
    while let Some(piece) = stream.next().await? {
        file.write_all(&piece).await.with_context(failed)?;
        // No write may be pending if the next read fails and the file is reused.
        file.flush().await.with_context(failed)?;
    }
    let received = stream.received();
    let expected = stream.header().bytes;
    if received != expected {
        return Err(
            anyhow!("the backup is incomplete: received {received} of {expected} bytes; try again").into()
        );
    }
    file.sync_all().await.with_context(failed)?;
    Ok(())
}

#[derive(Serialize)]
struct ShownRestore {
    backup: ShownBackup,
    data_dir: PathBuf,
    name: String,
    cluster_id: String,
    node_id: String,
}

/// Creates the data directory of a new cluster's first node.
pub async fn restore(
    file: PathBuf,
    data_dir: PathBuf,
    name: Option<String>,
    keys: Option<PathBuf>,
    output: Output,
) -> Result<(), CliError> {
    let name = new_node_name(name).map_err(|problem| CliError::Usage(format!("--name: {problem}")))?;
    let ca = keys.as_deref().map(CaDirectory::open).transpose()?;
    let downloaded = stored::download(&file).await?;
    let from = downloaded.as_ref().map_or_else(|| file.clone(), |copy| copy.path().to_owned());
    let to = data_dir.clone();
    let node_name = name.clone();
    let now = unix_time::now_nanos();
    let restored = blocking_or_fail(move || backup::restore(&from, &to, &node_name, now).map_err(Error::new));
    let RestoredInfo { backup, cluster_id, node_id } = with_progress("restoring", restored).await?;
    let restored_dir = data_dir.clone();
    blocking_or_fail(move || ca.map_or(Ok(()), |ca| recover_keys(&ca, &restored_dir))).await?;
    let backup = ShownBackup::new(&file, &backup);
    let shown = ShownRestore { backup, data_dir, name, cluster_id, node_id: node_id.to_string() };
    if output.is_table() { output::text(&restored_text(&shown)) } else { output.value(&shown) }
}

/// Adds the escrowed keys of a restored state to the CA directory. Blocks.
fn recover_keys(ca: &CaDirectory, data_dir: &Path) -> anyhow::Result<()> {
    let Some(RestoredNode { contents, .. }) = restored_node(data_dir)? else {
        anyhow::bail!("cannot read the restored state")
    };
    let keys = ca.secrets_keys_for(&contents)?;
    ca.write_secrets_keys(&keys)?;
    for id in contents.missing_keys(&keys).unwrap_or_default() {
        output::warning(&format!("some secrets need the key {id}, which --keys lacks and cannot decrypt"));
    }
    Ok(())
}

fn restored_text(restored: &ShownRestore) -> String {
    let ShownRestore { backup, data_dir, name, cluster_id, .. } = restored;
    let mut rows = backup.rows();
    rows.push(("new cluster", cluster_id.clone()));
    rows.push(("data directory", data_dir.display().to_string()));
    let data_dir = data_dir.display();
    let next = format!(
        "Next:\n  \
         1. Make sure that the old cluster's control nodes are stopped.\n  \
         2. Start this node on its own: sandkeeper server --name {name} --data-dir {data_dir} …\n  \
         3. Start the other nodes with empty data directories: sandkeeper server --join THIS-NODE:7601 …\n  \
         4. Take over the agents and their sandboxes: sandkeeper agents rehome\n     \
            (Restart any agent whose --servers does not reach the new nodes, with the new addresses.)\n  \
         5. Review the sandboxes that are not in the backup: sandkeeper agents unknown\n  \
         6. Review the egress rules, ports, secrets and tokens that come back: sandkeeper cluster confirm-restore --dry-run\n  \
         7. Terminate unknown and expired sandboxes, and resume starts and recovery: sandkeeper cluster confirm-restore"
    );
    format!("{}\n\n{next}", output::fields(rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup() -> ShownBackup {
        ShownBackup {
            file: "backup.sk".into(),
            bytes: 4096,
            cluster_id: "5f0c".into(),
            revision: 17,
            last_event_time: "2026-11-22 12:00:00.000Z".into(),
            history_digest: "ab".repeat(32),
            state_digest: "cd".repeat(32),
            sandboxes: 3,
            agents: 2,
            volumes: 0,
            volume_snapshots: 0,
            volume_store: None,
            volumes_usable_until: None,
        }
    }

    #[test]
    fn the_summary_shows_volume_location_and_retention() {
        let text = |backup: &ShownBackup| output::fields(backup.rows().split_off(9));
        let mut backup = ShownBackup { volumes: 4, volume_snapshots: 1, ..backup() };
        assert!(text(&backup).ends_with("the cluster has no volume store"));
        backup.volume_store = Some("s3://bucket/prefix".into());
        backup.volumes_usable_until = Some("2026-11-29 12:00:00.000Z".into());
        insta::assert_snapshot!(text(&backup), @r"
        volumes            4
        volume snapshots   1
        volume data        not in this file; in s3://bucket/prefix until at least 2026-11-29 12:00:00.000Z
        ");
    }

    #[test]
    fn a_restore_prints_the_next_steps() {
        let backup = backup();
        let data_dir = "/var/lib/sandkeeper".into();
        let name = "node-1".into();
        let restored =
            ShownRestore { backup, data_dir, name, cluster_id: "9a11".into(), node_id: "1".into() };
        insta::assert_snapshot!(restored_text(&restored), @r"
        file             backup.sk
        size             4KiB
        cluster          5f0c
        revision         17
        last event       2026-11-22 12:00:00.000Z
        history digest   abababababababab
        state digest     cdcdcdcdcdcdcdcd
        sandboxes        3
        agents           2
        new cluster      9a11
        data directory   /var/lib/sandkeeper

        Next:
          1. Make sure that the old cluster's control nodes are stopped.
          2. Start this node on its own: sandkeeper server --name node-1 --data-dir /var/lib/sandkeeper …
          3. Start the other nodes with empty data directories: sandkeeper server --join THIS-NODE:7601 …
          4. Take over the agents and their sandboxes: sandkeeper agents rehome
             (Restart any agent whose --servers does not reach the new nodes, with the new addresses.)
          5. Review the sandboxes that are not in the backup: sandkeeper agents unknown
          6. Review the egress rules, ports, secrets and tokens that come back: sandkeeper cluster confirm-restore --dry-run
          7. Terminate unknown and expired sandboxes, and resume starts and recovery: sandkeeper cluster confirm-restore
        ");
    }
}
