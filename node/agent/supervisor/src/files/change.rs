//! Moves and removes files, and creates directories.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, FileTimes, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    Access, AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Uid, access, accessat, chownat, mkdirat, openat,
    readlinkat, renameat, statat, symlinkat, syncfs,
};
use rustix::io::Errno;
use sandkeeper_archive::temporary_name;
use sandkeeper_proto::v1;

use super::attributes;
use super::error::{invalid, too_many};
use super::info::stat;
use super::paths::{check_regular, create_parents, entry, names_directory};
use crate::connection::Connection;

/// The deepest tree that is moved to another file system. Each level holds three descriptors.
const MAX_DEPTH: usize = 256;

pub(super) fn make_directory(
    connection: &mut Connection,
    path: &Path,
    options: v1::MakeDirectoryOperation,
) -> io::Result<()> {
    if options.parents {
        create_parents(path)?;
    }
    if !path.is_dir() {
        let resolved = entry(path)?;
        match DirBuilder::new().mode(options.mode.map_or(0o755, |_| 0o700)).create(&resolved) {
            // The umask must not reduce a mode that the caller chose.
            Ok(()) => options.mode.map_or(Ok(()), |mode| {
                open_directory(CWD, resolved.as_os_str())?.set_permissions(Permissions::from_mode(mode))
            })?,
            Err(_) if options.parents && resolved.is_dir() => {}
            Err(error) => return Err(error),
        }
    } else if !options.parents {
        return Err(Errno::EXIST.into());
    }
    stat(connection, path, true)
}

pub(super) fn remove(path: &Path, recursive: bool) -> io::Result<()> {
    match existing(path)? {
        (path, found) if !found.is_dir() => fs::remove_file(path),
        (path, _) if recursive => fs::remove_dir_all(path),
        (path, _) => fs::remove_dir(path).map_err(|error| match error.kind() {
            ErrorKind::DirectoryNotEmpty => invalid("the directory is not empty; remove it recursively"),
            _ => error,
        }),
    }
}

pub(super) fn rename(connection: &mut Connection, from: &Path, to: &Path, parents: bool) -> io::Result<()> {
    let (source, found) = existing(from)?;
    if names_directory(to) && !found.is_dir() {
        return Err(invalid("the destination must include the file's new name"));
    }
    if parents {
        create_parents(to)?;
    }
    let destination = entry(to)?;
    match fs::rename(&source, &destination) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => move_across(&source, &destination)?,
        other => other?,
    }
    stat(connection, to, false)
}

/// Finds a directory entry without following it.
fn existing(path: &Path) -> io::Result<(PathBuf, Metadata)> {
    let resolved = entry(path)?;
    let found = fs::symlink_metadata(&resolved)?;
    if names_directory(path) && !found.is_dir() {
        return Err(Errno::NOTDIR.into());
    }
    Ok((resolved, found))
}

/// Moves to another file system, such as a volume. The source is removed only after the copy is durable.
fn move_across(source: &Path, destination: &Path) -> io::Result<()> {
    if destination.starts_with(source) {
        return Err(invalid("a directory cannot be moved into itself"));
    }
    access(source.with_file_name("."), Access::WRITE_OK)?;
    let from = open_directory(CWD, source.with_file_name(".").as_os_str())?;
    let to = open_directory(CWD, destination.with_file_name(".").as_os_str())?;
    let temporary = temporary_name();
    let copied = copy_tree((&from, source.file_name().unwrap_or_default()), (&to, OsStr::new(&temporary)), 0);
    let name = destination.file_name().unwrap_or_default();
    if let Err(error) = copied.and_then(|()| Ok(renameat(&to, &temporary, &to, name)?)) {
        // The first error is the one to report.
        let _ = remove(&destination.with_file_name(temporary), true);
        return Err(error);
    }
    syncfs(&to)?;
    remove(source, true).map_err(|error| {
        io::Error::new(error.kind(), format!("it was copied, but the source could not be removed: {error}"))
    })
}

/// Keeps modes, modification times and attributes, and owners as far as the user may. Entries are named by their open
/// directory, so a less privileged user cannot redirect the copy with a link.
fn copy_tree((from, name): (&File, &OsStr), (to, new_name): (&File, &OsStr), depth: usize) -> io::Result<()> {
    let status = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let (source, copy) = match FileType::from_raw_mode(status.st_mode) {
        FileType::Symlink => {
            symlinkat(readlinkat(from, name, Vec::new())?, to, new_name)?;
            let uid = Uid::from_raw(status.st_uid);
            let gid = Gid::from_raw(status.st_gid);
            let _ = chownat(to, new_name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW);
            return Ok(());
        }
        FileType::Directory if depth == MAX_DEPTH => {
            return Err(too_many(format!("it has more than {MAX_DEPTH} levels of directories")));
        }
        FileType::Directory => {
            // Otherwise the source could not be removed afterwards.
            accessat(from, name, Access::WRITE_OK, AtFlags::empty())?;
            mkdirat(to, new_name, Mode::RWXU)?;
            let source = open_directory(from, name)?;
            let copy = open_directory(to, new_name)?;
            for child in Dir::read_from(&source)? {
                let child = child?;
                let name = OsStr::from_bytes(child.file_name().to_bytes());
                if name != "." && name != ".." {
                    copy_tree((&source, name), (&copy, name), depth + 1)?;
                }
            }
            (source, copy)
        }
        FileType::RegularFile => {
            let mut source = open_in(from, name, OFlags::RDONLY)?;
            check_regular(&source.metadata()?)?;
            let mut copy = open_in(to, new_name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
            io::copy(&mut source, &mut copy)?;
            (source, copy)
        }
        _ => return Err(invalid("a socket, pipe or device cannot be moved to another file system")),
    };
    attributes::copy(&source, &copy)?;
    let found = source.metadata()?;
    // A copy with another owner must not keep the setuid and setgid bits.
    let kept_bits = if fchown(&copy, Some(found.uid()), Some(found.gid())).is_ok() { 0o7777 } else { 0o1777 };
    copy.set_permissions(Permissions::from_mode(found.mode() & kept_bits))?;
    copy.set_times(FileTimes::new().set_modified(found.modified()?))
}

fn open_directory(directory: impl AsFd, name: &OsStr) -> io::Result<File> {
    open_in(directory, name, OFlags::RDONLY | OFlags::DIRECTORY)
}

fn open_in(directory: impl AsFd, name: &OsStr, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}
