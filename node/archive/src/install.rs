//! Gives a staged file its final name, in a way that can be undone.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, openat, renameat, statat, unlinkat};
use rustix::io::Errno;

/// A staged file or directory, and the name that it will get in the same directory.
pub(crate) struct Move<'a> {
    pub directory: OwnedFd,
    pub staged: &'a str,
    pub name: &'a OsStr,
}

/// How a [`Move`] was done.
#[derive(Clone, Copy)]
pub(crate) enum Installed {
    /// By a rename, without a backup.
    Renamed,
    /// By a rename. The previous file has the backup's name.
    Replaced,
    /// By overwriting a mount point, which cannot be renamed. The backup is a copy of its previous content.
    Overwritten,
}

impl Move<'_> {
    /// Changes nothing if it fails. The last move of a copy is never undone, so it is one atomic rename.
    pub fn install(&self, is_last: bool) -> io::Result<Installed> {
        let needs_backup = match statat(&self.directory, self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) if FileType::from_raw_mode(found.st_mode).is_dir() => return Err(Errno::ISDIR.into()),
            Ok(_) => !is_last,
            Err(Errno::NOENT) => false,
            Err(error) => return Err(error.into()),
        };
        let renamed = if needs_backup {
            self.replace().map(|()| Installed::Replaced)
        } else {
            self.rename(self.staged, self.name).map(|()| Installed::Renamed)
        };
        match renamed {
            Err(Errno::BUSY) => self.overwrite().map(|()| Installed::Overwritten),
            other => Ok(other?),
        }
    }

    /// Restores what was there before. The backup stays if that fails.
    pub fn undo(&self, how: Installed) -> io::Result<()> {
        match how {
            Installed::Renamed => self.rename(self.name, self.staged)?,
            Installed::Replaced => self.rename(self.backup(), self.name)?,
            Installed::Overwritten => {
                self.copy(self.backup(), self.name, OFlags::TRUNC)?;
                self.remove_backup();
            }
        }
        Ok(())
    }

    pub fn remove_backup(&self) {
        // A leftover backup does not make the copy wrong.
        let _ = unlinkat(&self.directory, self.backup(), AtFlags::empty());
    }

    fn replace(&self) -> Result<(), Errno> {
        self.rename(self.name, self.backup())?;
        self.rename(self.staged, self.name).inspect_err(|_| drop(self.undo(Installed::Replaced)))
    }

    fn overwrite(&self) -> io::Result<()> {
        let prepared = self.copy(self.name, self.backup(), OFlags::CREATE | OFlags::EXCL);
        // A read-only mount fails here, while nothing needs to be undone.
        let prepared = prepared.and_then(|()| self.open(self.name, OFlags::WRONLY));
        prepared.inspect_err(|_| self.remove_backup())?;
        self.copy(self.staged, self.name, OFlags::TRUNC)
            .inspect_err(|_| drop(self.undo(Installed::Overwritten)))
    }

    fn backup(&self) -> String {
        format!("{}-old", self.staged)
    }

    fn rename(&self, from: impl AsRef<OsStr>, to: impl AsRef<OsStr>) -> Result<(), Errno> {
        renameat(&self.directory, from.as_ref(), &self.directory, to.as_ref())
    }

    fn copy(&self, from: impl AsRef<OsStr>, to: impl AsRef<OsStr>, flags: OFlags) -> io::Result<()> {
        let mut from = self.open(from.as_ref(), OFlags::RDONLY)?;
        if !from.metadata()?.is_file() {
            return Err(io::Error::other("it is a mount point, and only a regular file can be overwritten"));
        }
        io::copy(&mut from, &mut self.open(to.as_ref(), OFlags::WRONLY | flags)?).map(drop)
    }

    fn open(&self, name: &OsStr, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(openat(&self.directory, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }
}
