//! An open directory.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, fstat, linkat, mkdirat, openat, renameat, statat, symlinkat,
    unlinkat,
};
use rustix::io::Errno;

use super::writing::{apply, apply_to_link};
use crate::attributes::Attributes;
use crate::entry::{Access, Kind, Ownership};

/// Opens a directory that the user may enter, but perhaps not list.
#[cfg(target_os = "linux")]
const SEARCH: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const SEARCH: OFlags = OFlags::RDONLY;
const DIRECTORY: OFlags = SEARCH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// No method follows a link, and each `name` is a single one.
pub(crate) struct Handle(OwnedFd);

impl Handle {
    /// Opens a directory by its real path.
    pub fn open(path: &Path) -> io::Result<Self> {
        // Without a flag that only searches, a parent that cannot be listed would fail. macOS protects several.
        if SEARCH == OFlags::RDONLY {
            return Ok(Self(openat(CWD, path, DIRECTORY, Mode::empty())?));
        }
        Self(openat(CWD, "/", DIRECTORY, Mode::empty())?).descend(path)
    }

    /// Opens a directory below this one.
    pub fn descend(&self, path: &Path) -> io::Result<Self> {
        path.iter().try_fold(Self(self.0.try_clone()?), |parent, name| parent.child(name))
    }

    pub fn child(&self, name: &OsStr) -> io::Result<Self> {
        Ok(Self(openat(&self.0, name, DIRECTORY, Mode::empty())?))
    }

    /// A path that leads here even if the directory is moved.
    pub fn stable_path(&self) -> Option<PathBuf> {
        Some(PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))).filter(|path| path.is_dir())
    }

    /// `None`: the system has no user ids.
    #[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
    pub fn ownership(&self) -> io::Result<Option<Ownership>> {
        let found = fstat(&self.0)?;
        Ok(Some(Ownership { uid: found.st_uid, mode: found.st_mode.into() }))
    }

    /// Changes the directory itself.
    pub fn apply(&self, attributes: &Attributes) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        apply(attributes, &File::from(openat(&self.0, ".", flags, Mode::empty())?))
    }

    /// `None`: nothing has this name.
    pub fn kind(&self, name: &OsStr) -> io::Result<Option<Kind>> {
        let found = match statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(None),
            found => found?,
        };
        Ok(Some(match FileType::from_raw_mode(found.st_mode) {
            FileType::Directory => Kind::Directory,
            FileType::Symlink => Kind::Link,
            _ => Kind::Other,
        }))
    }

    /// If anything has this name, the error says that it is not a directory.
    pub fn create_directory(&self, name: &OsStr) -> io::Result<()> {
        let created = mkdirat(&self.0, name, Mode::RWXU);
        Ok(created.map_err(|error| if error == Errno::EXIST { Errno::NOTDIR } else { error })?)
    }

    pub fn open_file(&self, name: &OsStr, access: Access) -> io::Result<File> {
        let flags = match access {
            Access::Read => OFlags::RDONLY,
            Access::Create => OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL,
            Access::Write => OFlags::WRONLY,
            Access::Overwrite => OFlags::WRONLY | OFlags::TRUNC,
        };
        // Opening a pipe would wait for its other end.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(openat(&self.0, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    pub fn create_symlink(&self, name: &OsStr, target: &[u8], attributes: &Attributes) -> io::Result<()> {
        symlinkat(OsStr::from_bytes(target), &self.0, name)?;
        apply_to_link(attributes, self.0.as_fd(), name)
    }

    /// Gives a file another name in the directory `to`.
    pub fn hard_link(&self, name: &OsStr, to: &Self, new_name: &OsStr) -> io::Result<()> {
        Ok(linkat(&self.0, name, &to.0, new_name, AtFlags::empty())?)
    }

    pub fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        Ok(renameat(&self.0, from, &self.0, to)?)
    }

    /// Removes anything but a directory.
    pub fn remove(&self, name: &OsStr) -> io::Result<()> {
        Ok(unlinkat(&self.0, name, AtFlags::empty())?)
    }
}
