//! Gives extracted files their attributes.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{AtFlags, Gid, Timespec, Timestamps, UTIME_OMIT, Uid, chownat, futimens, utimensat};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::attributes::{Attributes, Ids};

/// The user whose permissions count. `None`: the system has no user ids.
#[expect(clippy::unnecessary_wraps, reason = "Windows has the same signature")]
pub(crate) fn effective_user() -> Option<u32> {
    Some(geteuid().as_raw())
}

/// The error for a file that would replace a directory.
pub(crate) fn is_directory_error() -> io::Error {
    Errno::ISDIR.into()
}

/// Removes a file, a link, or a directory with all that is in it.
pub(crate) fn remove_tree(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|_| fs::remove_dir_all(path))
}

pub(crate) fn set_directory_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

pub(crate) fn apply(attributes: &Attributes, file: &File) -> io::Result<()> {
    // The owner comes first, because changing it clears the setuid and setgid bits.
    if let Some(Ids { uid, gid }) = attributes.owner {
        fchown(file, Some(uid), Some(gid)).map_err(|error| cannot_own(uid, gid, &error))?;
    }
    file.set_permissions(Permissions::from_mode(attributes.mode))?;
    Ok(futimens(file, &times(attributes))?)
}

pub(super) fn apply_to_link(
    attributes: &Attributes,
    directory: BorrowedFd<'_>,
    name: &OsStr,
) -> io::Result<()> {
    if let Some(Ids { uid, gid }) = attributes.owner {
        let user = Some(Uid::from_raw(uid));
        let group = Some(Gid::from_raw(gid));
        chownat(directory, name, user, group, AtFlags::SYMLINK_NOFOLLOW)
            .map_err(|error| cannot_own(uid, gid, &error.into()))?;
    }
    // Some file systems keep no times for links.
    let _ = utimensat(directory, name, &times(attributes), AtFlags::SYMLINK_NOFOLLOW);
    Ok(())
}

fn times(attributes: &Attributes) -> Timestamps {
    let unchanged = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    let last_modification = attributes.modified.map_or(unchanged, |tv_sec| Timespec { tv_sec, tv_nsec: 0 });
    Timestamps { last_access: unchanged, last_modification }
}

fn cannot_own(uid: u32, gid: u32, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot set its owner to {uid}:{gid}: {error}"))
}
