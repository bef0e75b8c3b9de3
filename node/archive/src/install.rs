//! Gives a staged file its final name, in a way that can be undone.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};

use crate::entry::{Access, Kind};
use crate::os::{Handle, is_directory_error};

/// A staged file or directory, and the name that it will get in the same directory.
pub(crate) struct Move<'a> {
    pub directory: Handle,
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
    /// Changes nothing if it fails. The last move of a copy is never undone, so it is one atomic rename,
    /// except on Windows.
    pub fn install(&self, is_last: bool) -> io::Result<Installed> {
        let needs_backup = match self.directory.kind(self.name)? {
            Some(Kind::Directory) => return Err(is_directory_error()),
            // Windows can rename a read-only file, but not replace it.
            Some(_) => !is_last || cfg!(windows),
            None => false,
        };
        let renamed = if needs_backup {
            self.replace().map(|()| Installed::Replaced)
        } else {
            self.rename(self.staged, self.name).map(|()| Installed::Renamed)
        };
        match renamed {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                self.overwrite().map(|()| Installed::Overwritten)
            }
            other => other,
        }
    }

    /// Restores what was there before. The backup stays if that fails.
    pub fn undo(&self, how: Installed) -> io::Result<()> {
        match how {
            Installed::Renamed => self.rename(self.name, self.staged)?,
            Installed::Replaced => self.rename(self.backup(), self.name)?,
            Installed::Overwritten => {
                self.copy(self.backup(), self.name, Access::Overwrite)?;
                self.remove_backup();
            }
        }
        Ok(())
    }

    pub fn remove_backup(&self) {
        // A leftover backup does not make the copy wrong.
        let _ = self.directory.remove(self.backup().as_ref());
    }

    fn replace(&self) -> io::Result<()> {
        self.rename(self.name, self.backup())?;
        self.rename(self.staged, self.name).inspect_err(|_| drop(self.undo(Installed::Replaced)))
    }

    fn overwrite(&self) -> io::Result<()> {
        let prepared = self.copy(self.name, self.backup(), Access::Create);
        // A read-only mount fails here, while nothing needs to be undone.
        let prepared = prepared.and_then(|()| self.directory.open_file(self.name, Access::Write));
        prepared.inspect_err(|_| self.remove_backup())?;
        self.copy(self.staged, self.name, Access::Overwrite)
            .inspect_err(|_| drop(self.undo(Installed::Overwritten)))
    }

    fn backup(&self) -> String {
        format!("{}-old", self.staged)
    }

    fn rename(&self, from: impl AsRef<OsStr>, to: impl AsRef<OsStr>) -> io::Result<()> {
        self.directory.rename(from.as_ref(), to.as_ref())
    }

    fn copy(&self, from: impl AsRef<OsStr>, to: impl AsRef<OsStr>, access: Access) -> io::Result<()> {
        let mut from = self.directory.open_file(from.as_ref(), Access::Read)?;
        if !from.metadata()?.is_file() {
            return Err(io::Error::other("it is a mount point, and only a regular file can be overwritten"));
        }
        io::copy(&mut from, &mut self.directory.open_file(to.as_ref(), access)?).map(drop)
    }
}
