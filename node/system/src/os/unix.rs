//! Files and paths on Linux and macOS.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _, fchown,
};
use std::path::Path;

use super::identity::{Change, FileId};

/// An open directory.
#[derive(Debug)]
pub struct Directory(File);

impl Directory {
    /// Opens an existing one.
    pub fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    /// Makes the changes of its names durable.
    pub fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    /// A file whose lock stands for the directory.
    pub fn into_lock(self) -> io::Result<File> {
        Ok(self.0)
    }
}

/// The number of this process's user.
pub fn user_id() -> Option<u32> {
    Some(rustix::process::getuid().as_raw())
}

/// Creates a directory and its missing parents, for this user alone.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Whether users other than its owner have access.
pub fn is_shared(file: &Metadata) -> bool {
    file.mode() & 0o077 != 0
}

/// Fails if a new file could not take the place and the access rules of this one.
pub fn check_replaceable(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Gives a file the user of `other`.
pub fn copy_user(file: &File, other: &Metadata) -> io::Result<()> {
    fchown(file, Some(other.uid()), None)
}

/// Gives a file the group of `other`.
pub fn copy_group(file: &File, other: &Metadata) -> io::Result<()> {
    fchown(file, None, Some(other.gid()))
}

/// The permissions that a copy of the file gets in a sandbox.
pub fn mode(file: &Metadata) -> u32 {
    file.mode() & 0o7777
}

/// Sets the permissions, whatever the umask.
pub fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

/// Whether it is a named pipe.
pub fn is_fifo(file: &Metadata) -> bool {
    file.file_type().is_fifo()
}

/// The identity of a file that has several names.
pub fn hard_link_id(file: &Metadata) -> Option<FileId> {
    (file.nlink() > 1).then(|| FileId { device: file.dev(), inode: file.ino() })
}

/// The file's last change of any kind. Unlike the modification time, no program can set it. `None`: the system does not
/// report it.
pub fn last_change(file: &Metadata) -> Option<Change> {
    let times = [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()];
    let stamp = format!("{} {} {} {} {times:?}", file.dev(), file.ino(), file.mode(), file.len());
    Some(Change { unix_seconds: file.ctime(), stamp })
}

/// Fills `buffer` from a position. Other threads may do the same, but none may rely on the file's own position.
pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buffer, offset)
}

/// Creates a symbolic link. `target` is written as on Linux.
pub fn symlink(target: &[u8], link: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(OsStr::from_bytes(target), link)
}

/// A path of this machine as Linux writes it.
pub fn to_posix(path: &Path) -> Cow<'_, [u8]> {
    path.as_os_str().as_bytes().into()
}

/// A path from Linux. It fails if this system would not store one of its names, or would read it as something else.
pub fn from_posix(path: &[u8]) -> io::Result<&Path> {
    Ok(Path::new(OsStr::from_bytes(path)))
}
