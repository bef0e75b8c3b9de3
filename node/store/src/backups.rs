//! Backups of the cluster state in an object store.
//!
//! ```text
//! clusters/<cluster>/backups/<UTC time>-<revision>.sk
//! ```
//!
//! An object appears only when it is complete. Garbage collection never lists this prefix, so backups and volumes can
//! share a store.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::fs::File;
use uuid::Uuid;

use crate::backend::{Backend, Route, connect, directory};
use crate::error::{Error, blocking_or_shutdown};
use crate::store::process_environment;
use crate::store_url::StoreUrl;

/// The magic numbers of ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs.
const LOCAL_FILE_SYSTEMS: [u32; 7] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0xF2F5_2010, 0x0102_1994, 0x794C_7630];

/// Why an operation on a backup store failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the backup store {store}: {reason}")]
pub struct BackupStoreError {
    store: String,
    reason: String,
}

impl BackupStoreError {
    fn new(url: &StoreUrl, error: Error) -> Self {
        let reason = match error {
            Error::Unavailable { reason, .. } => reason,
            Error::Missing { object } => format!("it has no object {object}"),
            Error::Image { path, source } => format!("cannot access {}: {source}", path.display()),
            other => other.to_string(),
        };
        Self { store: url.to_string(), reason }
    }
}

/// Identifies a backup in a store. Backups sort by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupId {
    /// When the backup began. Its name has whole seconds.
    pub time: SystemTime,
    /// The revision of its state.
    pub revision: u64,
    /// The cluster that wrote it.
    pub cluster: Uuid,
}

impl BackupId {
    /// The URL of this backup in `store`.
    pub fn url(&self, store: &StoreUrl) -> String {
        let store = store.to_string();
        let (base, options) = split_options(&store);
        format!("{base}/{}{options}", self.name())
    }

    /// The inverse of [`Self::url`]. The error does not repeat the text, which may contain a secret.
    pub fn from_url(url: &str) -> Result<(StoreUrl, Self), String> {
        let (path, options) = split_options(url);
        let found =
            path.rfind("/clusters/").and_then(|at| Some((&path[..at], Self::parse(&path[at + 1..])?)));
        let (base, id) = found.ok_or("it does not end in /clusters/CLUSTER/backups/TIME-REVISION.sk")?;
        let store = format!("{base}{options}").parse::<StoreUrl>();
        Ok((store.map_err(|error| error.reason().to_owned())?, id))
    }

    fn name(&self) -> String {
        // Some file systems and tools reject colons.
        let time = humantime::format_rfc3339_seconds(self.time).to_string().replace(':', "");
        format!("{}/{time}-{}.sk", prefix(self.cluster), self.revision)
    }

    /// Accepts only the exact text that [`Self::name`] returns, so that no other object is ever deleted.
    fn parse(name: &str) -> Option<Self> {
        let ["clusters", cluster, "backups", file] = name.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let (time, revision) = file.strip_suffix(".sk")?.rsplit_once('-')?;
        if !time.is_ascii() {
            return None;
        }
        let with_colons = format!("{}:{}:{}", time.get(..13)?, time.get(13..15)?, time.get(15..)?);
        let time = humantime::parse_rfc3339(&with_colons).ok().filter(|time| *time >= UNIX_EPOCH)?;
        let id = Self { time, revision: revision.parse().ok()?, cluster: cluster.parse().ok()? };
        (id.name() == name).then_some(id)
    }
}

fn prefix(cluster: Uuid) -> String {
    format!("clusters/{cluster}/backups")
}

/// Splits a URL before its `?`.
fn split_options(url: &str) -> (&str, &str) {
    url.split_at(url.find('?').unwrap_or(url.len()))
}

/// A client of a store that holds backups. A transfer takes at most 8 MiB of memory.
#[derive(Clone)]
pub struct BackupStore {
    backend: Backend,
}

impl BackupStore {
    /// Opens a store with the credentials in the environment of this process. Does not contact it.
    pub async fn open(url: &StoreUrl) -> Result<Self, BackupStoreError> {
        let shared = Arc::new(url.clone());
        let opened =
            blocking_or_shutdown(move || match connect::client(&shared.location, &process_environment()) {
                Ok(client) => Ok(Self { backend: Backend::new(shared, Route::Direct(client)) }),
                Err(error) => Err(Error::Invalid(error.to_string())),
            });
        opened.await.map_err(|error| BackupStoreError::new(url, error))
    }

    /// Creates a directory store unless it exists. Does nothing for a remote store.
    pub async fn create(&self) -> Result<(), BackupStoreError> {
        self.with_context(self.backend.in_directory("create the directory", 0, directory::create).await)
    }

    /// Whether it is a directory on one of this machine's own disks.
    pub async fn is_on_local_disk(&self) -> Result<bool, BackupStoreError> {
        let is_local =
            |root: &Path| Ok(LOCAL_FILE_SYSTEMS.contains(&(rustix::fs::statfs(root)?.f_type as u32)));
        self.with_context(self.backend.in_directory("examine the directory", 0, is_local).await)
    }

    /// The clusters that have objects of any kind in the store.
    pub async fn clusters(&self) -> Result<Vec<Uuid>, BackupStoreError> {
        let names = self.with_context(self.backend.directories("clusters").await)?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Deletes one backup. One that does not exist is not an error.
    pub async fn delete(&self, id: BackupId) -> Result<(), BackupStoreError> {
        self.with_context(self.backend.delete(vec![id.name()]).await)
    }

    /// The backups of a cluster with their sizes, oldest first.
    pub async fn list(&self, cluster: Uuid) -> Result<Vec<(BackupId, u64)>, BackupStoreError> {
        let mut found = Vec::new();
        let add = |name: &str, bytes| found.extend(BackupId::parse(name).map(|id| (id, bytes)));
        self.with_context(self.backend.list(&prefix(cluster), add).await)?;
        found.sort_unstable();
        Ok(found)
    }

    /// Stores `file` as a backup. In a directory store, only this process's user can read it.
    pub async fn upload(&self, id: BackupId, file: &Path) -> Result<(), BackupStoreError> {
        let upload = async {
            let private = move |root: &Path| {
                directory::require_marker(root)?;
                let backups = root.join(prefix(id.cluster));
                fs::create_dir_all(backups.parent().unwrap_or(root))?;
                DirBuilder::new().recursive(true).mode(0o700).create(backups)
            };
            self.backend.in_directory("use the directory", 0, private).await?;
            self.backend.put_file(&id.name(), file).await?;
            let private = move |root: &Path| {
                // Some shares have no modes.
                let _ = fs::set_permissions(root.join(id.name()), Permissions::from_mode(0o600));
                Ok(())
            };
            self.backend.in_directory("set the mode of a backup", 0, private).await
        };
        self.with_context(upload.await)
    }

    /// Writes a backup to the existing, empty `file`. The caller verifies it.
    pub async fn download(&self, id: BackupId, file: &Path) -> Result<(), BackupStoreError> {
        let download = async {
            let opened = File::options().write(true).open(file).await;
            let mut opened = opened.map_err(|error| Error::image(file, error))?;
            self.backend.get_file(&id.name(), &mut opened, file).await
        };
        self.with_context(download.await)
    }

    /// Deletes the oldest backups of the cluster of `newest` until `keep` remain, and returns how many it deleted. It
    /// never deletes `newest`, and deletes nothing unless the store lists it.
    pub async fn prune(&self, newest: BackupId, keep: usize) -> Result<usize, BackupStoreError> {
        let mut names: Vec<_> = self.list(newest.cluster).await?.iter().map(|(id, _)| id.name()).collect();
        let Some(at) = names.iter().position(|name| *name == newest.name()) else {
            return self.with_context(Err(Error::Missing { object: newest.name() }));
        };
        names.remove(at);
        names.truncate(names.len().saturating_sub(keep.saturating_sub(1)));
        let deleted = names.len();
        self.with_context(self.backend.delete(names).await)?;
        // A leader that is killed during an upload leaves a temporary file.
        let abandoned = move |root: &Path| {
            let files = directory::temporary_files(root, &prefix(newest.cluster))?;
            let is_older = |name: &str| BackupId::parse(name).is_some_and(|id| id < newest);
            let mut older = files.iter().filter(|file| is_older(&file.object));
            older.try_for_each(|file| directory::remove_temporary(&file.path))
        };
        self.with_context(self.backend.in_directory("delete temporary files", 0, abandoned).await)?;
        Ok(deleted)
    }

    fn with_context<T>(&self, result: Result<T, Error>) -> Result<T, BackupStoreError> {
        result.map_err(|error| BackupStoreError::new(&self.backend.url, error))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn id(cluster: Uuid, seconds: u64) -> BackupId {
        BackupId { time: UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds), revision: 7, cluster }
    }

    #[test]
    fn a_url_names_its_store_and_its_backup() {
        let backup = id(Uuid::nil(), 0);
        let name = format!("clusters/{}/backups/2027-01-15T080000Z-7.sk", Uuid::nil());
        for (store, url) in [
            ("/srv/clusters/a b", format!("file:///srv/clusters/a%20b/{name}")),
            ("s3://bucket?endpoint=http://host:1", format!("s3://bucket/{name}?endpoint=http://host:1")),
        ] {
            let store: StoreUrl = store.parse().unwrap();
            assert_eq!(backup.url(&store), url);
            assert_eq!(BackupId::from_url(&url), Ok((store, backup)));
        }
        assert!(BackupId::from_url("s3://bucket/prefix").is_err());
        assert_eq!(BackupId::parse(&name.replace("-7", "-07")), None);
        assert_eq!(BackupId::parse(&name.replace("08", "ü")), None);
    }

    #[tokio::test]
    async fn pruning_deletes_only_this_clusters_oldest_backups() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("store");
        let file = directory.path().join("file");
        let store = BackupStore::open(&StoreUrl::directory(&root).unwrap()).await.unwrap();
        let ours = Uuid::nil();
        let theirs = Uuid::max();
        fs::write(&file, "state").unwrap();
        assert!(store.upload(id(ours, 1), &file).await.is_err(), "the directory is not a store yet");
        store.create().await.unwrap();
        // The backups at 8 and 9 are from a leader whose clock was ahead.
        for id in [id(theirs, 0), id(ours, 1), id(ours, 8), id(ours, 9), id(ours, 2)] {
            store.upload(id, &file).await.unwrap();
        }
        let foreign = root.join(prefix(ours)).join("by-hand.sk");
        let abandoned = root.join(format!("{}#1", id(ours, 0).name()));
        fs::write(&foreign, "").unwrap();
        fs::write(&abandoned, "").unwrap();

        assert!(store.prune(id(ours, 3), 1).await.is_err(), "that backup is not in the store");
        assert_eq!(store.prune(id(ours, 2), 2).await.unwrap(), 2);
        assert_eq!(store.list(ours).await.unwrap(), [(id(ours, 2), 5), (id(ours, 9), 5)]);
        assert_eq!(store.list(theirs).await.unwrap().len(), 1);
        assert_eq!((foreign.exists(), abandoned.exists()), (true, false));
    }
}
