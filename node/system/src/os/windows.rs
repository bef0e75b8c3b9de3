//! Files and paths on Windows, with the rules of Docker's client.
//!
//! A new file inherits the access rules of its directory. Those of a user's profile and temporary directory admit no
//! other user.

#![allow(missing_docs, reason = "the module `unix` documents these items")]

use std::borrow::Cow;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::windows::fs::{FileExt as _, symlink_dir, symlink_file};
use std::path::{Path, PathBuf};

use super::identity::{Change, FileId};
use super::windows_names;

/// Windows cannot lock a directory, so this file in it stands for it.
const LOCK_FILE: &str = ".sandkeeper.lock";
const OWNER_WRITE: u32 = 0o200;

#[derive(Debug)]
pub struct Directory(PathBuf);

impl Directory {
    pub fn open(path: &Path) -> io::Result<Self> {
        path.metadata().map(|_| Self(path.to_owned()))
    }

    /// Windows cannot sync a directory.
    pub fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    pub fn into_lock(self) -> io::Result<File> {
        File::options().write(true).create(true).truncate(false).open(self.0.join(LOCK_FILE))
    }
}

pub fn user_id() -> Option<u32> {
    None
}

pub fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

pub fn is_shared(_: &Metadata) -> bool {
    false
}

pub fn check_replaceable(path: &Path) -> io::Result<()> {
    if path.metadata()?.permissions().readonly() {
        return Err(io::Error::other("it is read-only"));
    }
    let profile = std::env::home_dir().ok_or(ErrorKind::NotFound)?.canonicalize()?;
    if !path.canonicalize()?.starts_with(profile) {
        return Err(io::Error::other(
            "it is outside your profile, so other users might be able to read its replacement",
        ));
    }
    Ok(())
}

pub fn copy_user(_: &File, _: &Metadata) -> io::Result<()> {
    Ok(())
}

pub fn copy_group(_: &File, _: &Metadata) -> io::Result<()> {
    Ok(())
}

/// Windows does not say which files are programs, so all are.
pub fn mode(file: &Metadata) -> u32 {
    if file.permissions().readonly() { 0o555 } else { 0o755 }
}

pub fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    let mut permissions = file.metadata()?.permissions();
    permissions.set_readonly(mode & OWNER_WRITE == 0);
    file.set_permissions(permissions)
}

pub fn is_fifo(_: &Metadata) -> bool {
    false
}

pub fn hard_link_id(_: &Metadata) -> Option<FileId> {
    None
}

pub fn last_change(_: &Metadata) -> Option<Change> {
    None
}

pub fn read_exact_at(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        let count = file.seek_read(buffer, offset)?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        buffer = &mut buffer[count..];
        offset += count as u64;
    }
    Ok(())
}

pub fn symlink(target: &[u8], link: &Path) -> io::Result<()> {
    // Joining the components gives the backslashes that a link needs.
    let target: PathBuf = from_posix(target)?.components().collect();
    let is_directory = link.with_file_name("").join(&target).is_dir();
    let created = if is_directory { symlink_dir(&target, link) } else { symlink_file(&target, link) };
    // Wine reports success without creating anything.
    created.and_then(|()| link.symlink_metadata().map(drop)).map_err(|error| {
        let why = format!("it is a symbolic link, which Windows creates only in Developer Mode: {error}");
        io::Error::new(error.kind(), why)
    })
}

pub fn to_posix(path: &Path) -> Cow<'_, [u8]> {
    path.to_string_lossy().replace('\\', "/").into_bytes().into()
}

pub fn from_posix(path: &[u8]) -> io::Result<&Path> {
    windows_names::check(path).map(Path::new)
}
