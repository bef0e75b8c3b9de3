//! The set of finished snapshot files. Writers and receivers add to it.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::file::SnapshotFile;
use super::id::SnapshotId;
use crate::storage::StorageError;
use crate::storage::files::{failed, sync_directory};

/// How many snapshots are kept: the newest, and the one before it in case the newest can't be read.
const KEPT: usize = 2;

/// The finished snapshots in one directory. All methods block.
#[derive(Debug)]
pub(super) struct FinishedFiles {
    directory: PathBuf,
    /// Held while the set of files changes.
    changing: Mutex<()>,
}

impl FinishedFiles {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), changing: Mutex::new(()) }
    }

    pub(super) fn list(&self) -> Result<Vec<SnapshotId>, StorageError> {
        let directory = &self.directory;
        let mut ids = Vec::new();
        for entry in fs::read_dir(directory).map_err(failed("list", directory))? {
            let entry = entry.map_err(failed("list", directory))?;
            ids.extend(entry.file_name().to_str().and_then(SnapshotId::from_name));
        }
        ids.sort_unstable_by(|a, b| b.cmp(a));
        Ok(ids)
    }

    pub(super) fn open(&self, id: SnapshotId) -> Result<SnapshotFile, StorageError> {
        let path = self.path(id);
        let file = SnapshotFile::open(&path)?;
        if file.id() == id {
            Ok(file)
        } else {
            let what = format!("it contains snapshot {}, which does not match its file name", file.id());
            Err(StorageError::CorruptFile { path, offset: 8, what })
        }
    }

    /// Gives a finished, durable file its name, and removes the oldest ones.
    pub(super) fn accept(&self, id: SnapshotId, temporary: &Path) -> Result<(), StorageError> {
        let _changing = self.changing.lock();
        let path = self.path(id);
        fs::rename(temporary, &path).map_err(failed("rename a new file to", &path))?;
        sync_directory(&self.directory)?;
        for old in self.list()?.into_iter().skip(KEPT).filter(|old| *old != id) {
            let path = self.path(old);
            fs::remove_file(&path).map_err(failed("remove", &path))?;
        }
        sync_directory(&self.directory)
    }

    pub(super) fn set_aside(&self, id: SnapshotId) -> Result<(), StorageError> {
        let _changing = self.changing.lock();
        let path = self.path(id);
        fs::rename(&path, path.with_extension("sk.corrupt")).map_err(failed("rename", &path))?;
        sync_directory(&self.directory)
    }

    fn path(&self, id: SnapshotId) -> PathBuf {
        self.directory.join(id.file_name())
    }
}
