//! The directory of snapshots.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::finished::FinishedFiles;
use super::{SnapshotFile, SnapshotId, SnapshotReceiver, SnapshotWriter};
use crate::storage::files::{create_directory, failed, sync_directory};
use crate::storage::{StorageError, describe};

const BUILDING: &str = "building-";
const RECEIVING: &str = "receiving-";

/// The snapshots of this node. A clone is another handle on the same directory. All methods block, if only for the
/// time of a few file operations: call them off the runtime.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    directory: PathBuf,
    /// Makes the names of temporary files unique.
    temporaries: AtomicU64,
    files: Arc<FinishedFiles>,
    /// The number of the newest receiver, which is the only one that may write.
    receiver: Arc<Mutex<u64>>,
}

impl SnapshotStore {
    /// Opens the directory (`DATA/snapshots`), creating it if it is not there, and removes what was left unfinished.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn open(directory: &Path) -> Result<Self, StorageError> {
        create_directory(directory)?;
        for entry in fs::read_dir(directory).map_err(failed("list", directory))? {
            let path = entry.map_err(failed("list", directory))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with(BUILDING) || name.starts_with(RECEIVING) {
                fs::remove_file(&path).map_err(failed("remove", &path))?;
            }
        }
        sync_directory(directory)?;
        let inner = Inner {
            directory: directory.to_owned(),
            temporaries: AtomicU64::new(0),
            files: Arc::new(FinishedFiles::new(directory)),
            receiver: Arc::new(Mutex::new(0)),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The snapshots that are there, newest first.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn list(&self) -> Result<Vec<SnapshotId>, StorageError> {
        self.inner.files.list()
    }

    /// Opens one snapshot. Its body is verified when it is read.
    ///
    /// # Errors
    /// If it is not there, corrupt, or of a newer format.
    pub fn open_snapshot(&self, id: SnapshotId) -> Result<SnapshotFile, StorageError> {
        self.inner.files.open(id)
    }

    /// The newest valid snapshot, fully verified; `None` if there are no snapshots. A corrupt one is logged as an error
    /// and renamed to `….corrupt`. The previous snapshot is then used if `log_reaches_back` to it, that is, if the log
    /// has every later entry. Without a previous snapshot, a complete log is enough.
    ///
    /// # Errors
    /// If a snapshot is corrupt and has no usable fallback, if it has a newer format, or on an I/O error.
    pub fn open_newest(
        &self,
        log_reaches_back: impl Fn(Option<SnapshotId>) -> bool,
    ) -> Result<Option<SnapshotFile>, StorageError> {
        let ids = self.list()?;
        for (place, id) in ids.iter().enumerate() {
            let opened = self.open_snapshot(*id).and_then(|file| file.verify().map(|()| file));
            let corrupt = match opened {
                Err(error @ StorageError::CorruptFile { .. }) => error,
                other => return other.map(Some),
            };
            tracing::error!(snapshot = %id, error = describe(&corrupt), "a snapshot is corrupt");
            let before = ids.get(place + 1).copied();
            if !log_reaches_back(before) {
                return Err(corrupt);
            }
            if let Some(before) = before {
                tracing::warn!(snapshot = %before, "falling back to the previous snapshot and the log after it");
            } else {
                tracing::warn!("no other snapshot exists; rebuilding the state from the complete log");
            }
            self.inner.files.set_aside(*id)?;
        }
        Ok(None)
    }

    /// Starts a snapshot. `header` can later be read without reading the body.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn create(&self, id: SnapshotId, header: &[u8]) -> Result<SnapshotWriter, StorageError> {
        let number = self.inner.temporaries.fetch_add(1, Ordering::Relaxed);
        let path = self.inner.directory.join(format!("{BUILDING}{id}-{number}"));
        SnapshotWriter::create(Arc::clone(&self.inner.files), id, header, path)
    }

    /// Starts or resumes receiving the file with this `length` and digest. Any earlier receiver can no longer write.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn receive(
        &self,
        id: SnapshotId,
        length: u64,
        digest: [u8; 32],
    ) -> Result<SnapshotReceiver, StorageError> {
        let name = format!("{RECEIVING}{id}-{length}-{}", blake3::Hash::from_bytes(digest).to_hex());
        let mut newest = self.inner.receiver.lock();
        *newest += 1;
        let path = self.inner.directory.join(&name);
        self.remove_other_received(&path)?;
        let current = Arc::clone(&self.inner.receiver);
        SnapshotReceiver::open(Arc::clone(&self.inner.files), path, id, length, digest, (*newest, current))
    }

    /// Removes the partial files of other transfers, which a newer snapshot supersedes.
    fn remove_other_received(&self, keep: &Path) -> Result<(), StorageError> {
        let directory = &self.inner.directory;
        for entry in fs::read_dir(directory).map_err(failed("list", directory))? {
            let entry = entry.map_err(failed("list", directory))?;
            let path = entry.path();
            if entry.file_name().to_string_lossy().starts_with(RECEIVING) && path != keep {
                fs::remove_file(&path).map_err(failed("remove", &path))?;
            }
        }
        Ok(())
    }
}
