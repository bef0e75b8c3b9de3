//! Files that wait until their volume has grown.
//!
//! Growing a mounted file system needs `CAP_SYS_RESOURCE`, which an agent may lack. The memory of a container that was
//! resized therefore waits beside its machine volume, and moves in before the next mount or final checkpoint.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use uuid::Uuid;

use super::layout::{Host, remove, sync};

/// A directory whose files become part of a volume. They are dropped if they do not fit then.
#[derive(Debug)]
pub struct Overflow {
    dir: PathBuf,
    volume: PathBuf,
    growth: u64,
}

impl Overflow {
    /// Creates the directory. Blocks.
    ///
    /// # Errors
    /// If that fails.
    pub fn create(&self) -> io::Result<&Path> {
        fs::create_dir_all(&self.dir).map(|()| self.dir.as_path())
    }

    /// Makes its files durable. Blocks.
    ///
    /// # Errors
    /// If that fails, or the volume will have no space for them.
    pub fn commit(&self) -> io::Result<()> {
        let mut bytes = 0;
        for entry in fs::read_dir(&self.dir)? {
            let file = File::open(entry?.path())?;
            file.sync_all()?;
            bytes += file.metadata()?.len();
        }
        let space = nix::sys::statvfs::statvfs(&self.volume)?;
        // The file system takes a part of the growth for its inodes.
        if bytes > space.blocks_available() * space.fragment_size() + self.growth / 16 * 15 {
            return Err(ErrorKind::StorageFull.into());
        }
        self.dir.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all())
    }
}

impl Host {
    pub(crate) fn overflow(&self, copy_id: Uuid, growth: u64) -> Overflow {
        Overflow { dir: self.overflow_dir(copy_id), volume: self.data(copy_id), growth }
    }

    fn overflow_dir(&self, copy_id: Uuid) -> PathBuf {
        self.records().with_file_name("overflow").join(copy_id.to_string())
    }

    pub(super) fn has_overflow(&self, copy_id: Uuid) -> bool {
        self.overflow_dir(copy_id).exists()
    }

    /// Moves the files into a copy that is mounted. This can be repeated after a crash.
    pub(super) fn absorb_overflow(&self, copy_id: Uuid) -> Result<()> {
        if !self.has_overflow(copy_id) {
            return Ok(());
        }
        for entry in fs::read_dir(self.overflow_dir(copy_id))? {
            let entry = entry?;
            let target = self.data(copy_id).join(entry.file_name());
            match fs::copy(entry.path(), &target) {
                Ok(_) => sync(&target)?,
                // The volume's other files must stay usable.
                Err(error) if error.kind() == ErrorKind::StorageFull => remove(&target)?,
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot write {}", target.display()));
                }
            }
        }
        sync(&self.data(copy_id))?;
        self.remove_overflow(copy_id)
    }

    pub(super) fn remove_overflow(&self, copy_id: Uuid) -> Result<()> {
        let dir = self.overflow_dir(copy_id);
        let Some(parent) = dir.parent().filter(|_| dir.exists()) else { return Ok(()) };
        fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        sync(parent)
    }
}
