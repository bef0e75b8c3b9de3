//! The file operations of SFTP that take more than one system call.

use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, PermissionsExt, chown, fchown, lchown};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatVfs, Timespec, Timestamps, futimens, utimensat};
use rustix::io::Errno;

use super::request::{Attributes, Times};
use crate::rootfs::home_owner::Owner;

/// How many entries of a directory go into one response.
const ENTRIES_PER_RESPONSE: usize = 100;
const READ: u32 = 1;
const WRITE: u32 = 2;
const OPEN_FLAGS: [(u32, OFlags); 4] =
    [(4, OFlags::APPEND), (8, OFlags::CREATE), (16, OFlags::TRUNC), (32, OFlags::EXCL)];

/// Opens a file with the flags of SFTP. It never waits for the other end of a FIFO.
pub(super) fn open(path: &Path, flags: u32, mode: Option<u32>) -> io::Result<File> {
    let access = match (flags & READ != 0, flags & WRITE != 0) {
        (true, true) => OFlags::RDWR,
        (false, true) => OFlags::WRONLY,
        (_, false) => OFlags::RDONLY,
    };
    let wanted: OFlags =
        OPEN_FLAGS.iter().filter(|(bit, _)| flags & bit != 0).map(|(_, flag)| *flag).collect();
    let flags = access | wanted | OFlags::NONBLOCK | OFlags::NOCTTY;
    Ok(rustix::fs::open(path, flags, Mode::from_raw_mode(mode.unwrap_or(0o666)))?.into())
}

pub(super) fn read(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut data = vec![0; length];
    let count = file.read_at(&mut data, offset)?;
    data.truncate(count);
    Ok(data)
}

/// The owner is set before the mode, because a change of owner clears the setuid bit.
pub(super) fn set_attributes(path: &Path, attributes: Attributes, follow_link: bool) -> io::Result<()> {
    let Attributes { size, owner, mode, times } = attributes;
    let is_link = !follow_link && fs::symlink_metadata(path)?.is_symlink();
    if is_link && (size.is_some() || mode.is_some()) {
        return Err(Errno::OPNOTSUPP.into());
    }
    if let Some(size) = size {
        open(path, WRITE, None)?.set_len(size)?;
    }
    match owner {
        Some(Owner { uid, gid }) if is_link => lchown(path, Some(uid), Some(gid))?,
        Some(Owner { uid, gid }) => chown(path, Some(uid), Some(gid))?,
        None => {}
    }
    if let Some(mode) = mode {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    if let Some(times) = times {
        let flags = if is_link { AtFlags::SYMLINK_NOFOLLOW } else { AtFlags::empty() };
        utimensat(CWD, path, &timestamps(times), flags)?;
    }
    Ok(())
}

/// As [`set_attributes`], for an open file.
pub(super) fn set_open_attributes(file: &File, attributes: Attributes) -> io::Result<()> {
    attributes.size.map_or(Ok(()), |size| file.set_len(size))?;
    attributes.owner.map_or(Ok(()), |Owner { uid, gid }| fchown(file, Some(uid), Some(gid)))?;
    attributes.mode.map_or(Ok(()), |mode| file.set_permissions(Permissions::from_mode(mode)))?;
    Ok(attributes.times.map_or(Ok(()), |times| futimens(file, &timestamps(times)))?)
}

fn timestamps(Times { accessed, modified }: Times) -> Timestamps {
    let time = |seconds: u32| Timespec { tv_sec: seconds.into(), tv_nsec: 0 };
    Timestamps { last_access: time(accessed), last_modification: time(modified) }
}

pub(super) fn rename(from: &Path, to: &Path, replace: bool) -> io::Result<()> {
    if !replace && fs::symlink_metadata(to).is_ok() {
        return Err(Errno::EXIST.into());
    }
    fs::rename(from, to)
}

/// Resolves all links. As in OpenSSH, the last component need not exist: clients resolve a path before they create it.
pub(super) fn real_path(path: &Path) -> io::Result<PathBuf> {
    let path = Path::new(".").join(path);
    match (fs::canonicalize(&path), path.parent().zip(path.file_name())) {
        (Err(error), Some((parent, name))) if error.kind() == ErrorKind::NotFound => {
            Ok(fs::canonicalize(parent)?.join(name))
        }
        (resolved, _) => resolved,
    }
}

/// The fields of a response to `statvfs@openssh.com`.
pub(super) fn file_system_numbers(found: &StatVfs) -> Vec<u64> {
    // Linux and the extension use the same bits for "read-only" and "no setuid".
    let flags = found.f_flag.bits() & 3;
    let space = [found.f_bsize, found.f_frsize, found.f_blocks, found.f_bfree, found.f_bavail];
    let inodes = [found.f_files, found.f_ffree, found.f_favail];
    [&space[..], &inodes, &[found.f_fsid, flags, found.f_namemax]].concat()
}

/// A directory that a client is listing.
pub(super) struct Directory {
    path: PathBuf,
    names: Box<dyn Iterator<Item = io::Result<OsString>>>,
}

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let names = fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.file_name()));
        let dots = [".", ".."].into_iter().map(|name| Ok(name.into()));
        Ok(Self { path: path.to_owned(), names: Box::new(dots.chain(names)) })
    }

    /// The next entries, or none at the end. An entry that was removed meanwhile is left out.
    pub(super) fn read(&mut self) -> io::Result<Vec<(OsString, Metadata)>> {
        let mut entries = Vec::new();
        while entries.len() < ENTRIES_PER_RESPONSE
            && let Some(name) = self.names.next().transpose()?
        {
            match fs::symlink_metadata(self.path.join(&name)) {
                Ok(metadata) => entries.push((name, metadata)),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(entries)
    }
}
