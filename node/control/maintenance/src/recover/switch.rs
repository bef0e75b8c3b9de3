//! Replaces the content of a data directory so that a crash at any point is safe.
//!
//! The directory may be a mount point, so everything happens inside it:
//!
//! 1. The new data is staged in `recovering/new/`. The original is untouched, and a rerun starts over.
//! 2. One rename replaces `node.toml` with a note. From then on no release starts a node here, and a rerun continues.
//! 3. The original moves to `before-recovery/`, and the new data takes its place. Each step can be repeated.
//! 4. One rename replaces the note with the new `node.toml`.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::files::{create_directory, failed, sync_file, write_atomically};
use sandkeeper_control_log::storage::identity::{FILE as IDENTITY, RECOVERING};
use sandkeeper_control_log::storage::lock::DataDirLock;

use super::RecoverError;
use crate::backup::give_to_owner;

/// The directory that receives the original data. It is a complete data directory.
pub(super) const ORIGINAL: &str = "before-recovery";
const STAGING: &str = "recovering";
/// The entries of a data directory that are replaced, apart from the identity.
const REPLACED: [&str; 4] = ["log", "snapshots", "index", "secured"];

pub(super) struct Switch {
    data_dir: PathBuf,
    staging: PathBuf,
}

impl Switch {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), staging: data_dir.join(STAGING) }
    }

    /// Locks the directory. A copy of a data directory may have no lock file, which root must not create for itself.
    pub(super) fn lock(&self) -> Result<DataDirLock, StorageError> {
        let lock = DataDirLock::acquire(&self.data_dir)?;
        self.give_to_node(&self.data_dir.join("LOCK"))?;
        Ok(lock)
    }

    /// Fails if a rename would fail after [`Self::begin`].
    pub(super) fn check(&self) -> Result<(), RecoverError> {
        let original = self.data_dir.join(ORIGINAL);
        if original.exists() {
            let path = original.display();
            return Err(RecoverError::Refused(format!(
                "{path} is left from an earlier recovery; move or delete it"
            )));
        }
        let device = |path: &Path| path.symlink_metadata().ok().map(|found| found.dev());
        let own = device(&self.data_dir.join("."));
        for path in REPLACED.map(|name| self.data_dir.join(name)) {
            if path.is_dir() && device(&path) != own {
                return Err(RecoverError::Refused(format!(
                    "{} is a mount point; copy the data directory to one file system, and recover the copy",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Lets `write` fill a new data directory, and makes it durable. Leaves nothing behind if that fails.
    pub(super) fn stage(
        &self,
        write: impl FnOnce(&Path) -> Result<(), RecoverError>,
    ) -> Result<(), RecoverError> {
        let staged = self.try_stage(write);
        if staged.is_err() {
            // The next run removes what remains.
            let _ = fs::remove_dir_all(&self.staging);
        }
        staged.map_err(|error| match error {
            RecoverError::Storage(error) => RecoverError::Write(error.into()),
            other => other,
        })
    }

    fn try_stage(&self, write: impl FnOnce(&Path) -> Result<(), RecoverError>) -> Result<(), RecoverError> {
        if self.staging.exists() {
            fs::remove_dir_all(&self.staging)?;
        }
        let new = self.staging.join("new");
        let original = self.staging.join(ORIGINAL);
        // The node rebuilds its index.
        for directory in [&self.staging, &original, &new, &new.join("index")] {
            create_directory(directory)?;
        }
        write(&new)?;
        fs::copy(self.data_dir.join(IDENTITY), original.join(IDENTITY))?;
        write_atomically(&self.staging.join(IDENTITY), RECOVERING.as_bytes())?;
        if self.give_to_node(&self.staging)? {
            give_to_owner(&self.staging)?;
        }
        sync_tree(&self.staging)?;
        Ok(sync_file(&self.data_dir)?)
    }

    /// Commits to the staged data.
    pub(super) fn begin(&self) -> Result<(), StorageError> {
        rename(&self.staging.join(IDENTITY), &self.data_dir.join(IDENTITY))
    }

    /// Does what remains to be done after [`Self::begin`].
    pub(super) fn finish(&self) -> Result<(), StorageError> {
        while let Some((from, to)) = self.next_rename() {
            rename(&from, &to)?;
        }
        fs::remove_dir_all(&self.staging).map_err(failed("remove", &self.staging))
    }

    /// The next step, which depends only on what is on the disk.
    fn next_rename(&self) -> Option<(PathBuf, PathBuf)> {
        let exists = |path: &Path| path.symlink_metadata().is_ok();
        let new = self.staging.join("new");
        let original = self.data_dir.join(ORIGINAL);
        if exists(&self.staging.join(ORIGINAL)) {
            return Some((self.staging.join(ORIGINAL), original));
        }
        let name = REPLACED.into_iter().chain([IDENTITY]).find(|name| exists(&new.join(name)))?;
        let current = self.data_dir.join(name);
        if name != IDENTITY && exists(&current) {
            return Some((current, original.join(name)));
        }
        Some((new.join(name), current))
    }

    /// Gives `path` to the owner of `node.toml`, as whom the node runs. Returns whether it had another owner.
    fn give_to_node(&self, path: &Path) -> Result<bool, StorageError> {
        let identity = self.data_dir.join(IDENTITY);
        let owner = fs::metadata(&identity).map_err(failed("read", &identity))?;
        if path.symlink_metadata().map_err(failed("read", path))?.uid() == owner.uid() {
            return Ok(false);
        }
        lchown(path, Some(owner.uid()), Some(owner.gid())).map_err(failed("change the owner of", path))?;
        Ok(true)
    }
}

/// Renames durably, so that a power cut cannot reorder the steps.
fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_file)
}

fn sync_tree(path: &Path) -> Result<(), StorageError> {
    if path.is_dir() {
        for entry in fs::read_dir(path).map_err(failed("list", path))? {
            sync_tree(&entry.map_err(failed("list", path))?.path())?;
        }
    }
    sync_file(path)
}

#[cfg(test)]
mod tests {
    use sandkeeper_control_log::storage::identity::{NodeIdentity, is_recovering};

    use super::*;

    fn fill(directory: &Path, text: &str) {
        for name in ["log", "snapshots", "index"] {
            fs::create_dir_all(directory.join(name)).unwrap();
            fs::write(directory.join(name).join(text), "").unwrap();
        }
        NodeIdentity { node_id: 1, cluster_id: None, name: text.to_owned() }.save(directory).unwrap();
    }

    fn assert_holds(directory: &Path, text: &str) {
        assert_eq!(NodeIdentity::load(directory).unwrap().unwrap().name, text);
        for name in ["log", "snapshots", "index"] {
            let files = fs::read_dir(directory.join(name)).unwrap().map(|file| file.unwrap().file_name());
            assert_eq!(files.collect::<Vec<_>>(), [text], "{name}");
        }
    }

    #[test]
    fn no_node_starts_between_the_steps_and_each_step_follows_from_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path();
        fill(data_dir, "old");
        for text in ["abandoned", "new"] {
            let write = |to: &Path| {
                fill(to, text);
                Ok(())
            };
            Switch::new(data_dir).stage(write).unwrap();
            assert_holds(data_dir, "old");
        }
        Switch::new(data_dir).begin().unwrap();
        while let Some((from, to)) = Switch::new(data_dir).next_rename() {
            assert!(is_recovering(data_dir));
            assert!(NodeIdentity::load(data_dir).unwrap_err().to_string().contains("run it again"));
            rename(&from, &to).unwrap();
        }
        assert_holds(data_dir, "new");
        assert_holds(&data_dir.join(ORIGINAL), "old");
        assert!(Switch::new(data_dir).check().is_err(), "the original is never overwritten");
    }
}
