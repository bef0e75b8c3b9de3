//! Moves and removes files, and creates directories.

use std::fs::{self, DirBuilder, File, FileTimes, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, Mode, OFlags, access};
use rustix::io::Errno;
use sandkeeper_archive::temporary_name;
use sandkeeper_proto::v1;

use super::error::invalid;
use super::info::stat;
use super::paths::{create_parents, entry, names_directory, open_regular};
use crate::connection::Connection;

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
        match DirBuilder::new().mode(options.mode.unwrap_or(0o755)).create(&resolved) {
            // The umask must not reduce a mode that the caller chose.
            Ok(()) => options
                .mode
                .map_or(Ok(()), |mode| fs::set_permissions(&resolved, Permissions::from_mode(mode)))?,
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

/// Moves to another file system, such as a volume. The source is removed only after the copy has its final name.
fn move_across(source: &Path, destination: &Path) -> io::Result<()> {
    if destination.starts_with(source) {
        return Err(invalid("a directory cannot be moved into itself"));
    }
    access(source.with_file_name("."), Access::WRITE_OK)?;
    let temporary = destination.with_file_name(temporary_name());
    if let Err(error) = copy_tree(source, &temporary).and_then(|()| fs::rename(&temporary, destination)) {
        // The first error is the one to report.
        let _ = remove(&temporary, true);
        return Err(error);
    }
    remove(source, true).map_err(|error| {
        io::Error::new(error.kind(), format!("it was copied, but the source could not be removed: {error}"))
    })
}

/// Keeps modes and modification times, and owners as far as the user may. The longest path bounds the recursion.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(from)?;
    let (uid, gid) = (Some(found.uid()), Some(found.gid()));
    let copy = if found.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
        let _ = lchown(to, uid, gid);
        return Ok(());
    } else if found.is_dir() {
        // The source could not be removed afterwards.
        access(from, Access::WRITE_OK)?;
        DirBuilder::new().mode(0o700).create(to)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let copy = File::from(rustix::fs::open(to, flags, Mode::empty())?);
        for child in fs::read_dir(from)? {
            let name = child?.file_name();
            copy_tree(&from.join(&name), &to.join(&name))?;
        }
        copy
    } else if found.is_file() {
        let mut copy = open_regular(to, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?;
        io::copy(&mut open_regular(from, OFlags::RDONLY, 0)?, &mut copy)?;
        copy
    } else {
        return Err(invalid("a socket, pipe or device cannot be moved to another file system"));
    };
    let kept_bits = if fchown(&copy, uid, gid).is_ok() { 0o7777 } else { 0o1777 };
    copy.set_permissions(Permissions::from_mode(found.mode() & kept_bits))?;
    copy.set_times(FileTimes::new().set_modified(found.modified()?))
}
