//! Open directories below the root of a layer, and the names in them. Everything here blocks.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Stat, Timespec, Timestamps, statat, utimensat};

pub(super) struct Directory(pub(super) OwnedFd);

/// One name in a directory.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) directory: &'a Directory,
    pub(super) name: &'a OsStr,
}

/// A directory in which entries are added or removed. That must not change its time.
pub(super) struct Visit {
    /// The path that has led to it.
    pub(super) path: PathBuf,
    pub(super) directory: Directory,
    time: Timespec,
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Directory {
    /// For calls that take no descriptor. They are slower.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    pub(super) fn at<'a>(&'a self, name: &'a OsStr) -> Place<'a> {
        Place { directory: self, name }
    }

    pub(super) fn itself(&self) -> Place<'_> {
        self.at(OsStr::new("."))
    }
}

impl Place<'_> {
    pub(super) fn path(self) -> PathBuf {
        self.directory.path().join(self.name)
    }

    /// Follows no link.
    pub(super) fn stat(self) -> io::Result<Stat> {
        Ok(statat(self.directory, self.name, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Follows no link.
    pub(super) fn set_time(self, time: Timespec) -> io::Result<()> {
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(utimensat(self.directory, self.name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

impl Visit {
    pub(super) fn begin(path: &Path, directory: Directory) -> io::Result<Self> {
        let before = directory.itself().stat()?;
        let time = Timespec { tv_sec: before.st_mtime, tv_nsec: before.st_mtime_nsec.cast_signed() };
        Ok(Self { path: path.to_owned(), directory, time })
    }

    /// Restores the directory's time.
    pub(super) fn end(self) -> io::Result<()> {
        self.directory.itself().set_time(self.time)
    }
}
