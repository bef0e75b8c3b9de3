//! Files on Windows, which have no owner and no mode. Extraction has checked every name.

#![expect(clippy::unnecessary_wraps, clippy::unused_self, reason = "Unix has the same signatures")]

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use sandkeeper_system::os;

use crate::attributes::Attributes;
use crate::entry::{Access, Kind, Ownership};

/// What it takes to open a directory.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
const FILE_READ_ATTRIBUTES: u32 = 0x80;
const FILE_WRITE_ATTRIBUTES: u32 = 0x100;
const WRITABLE_MODE: u32 = 0o644;

/// A path without links. A copy never replaces a directory, so it cannot put a link on this path later.
pub(crate) struct Handle(PathBuf);

impl Handle {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(path.to_owned()))
    }

    pub fn descend(&self, path: &Path) -> io::Result<Self> {
        path.iter().try_fold(Self(self.0.clone()), |parent, name| parent.child(name))
    }

    pub fn child(&self, name: &OsStr) -> io::Result<Self> {
        let is_directory = self.kind(name)? == Some(Kind::Directory);
        if is_directory { Ok(Self(self.0.join(name))) } else { Err(ErrorKind::NotADirectory.into()) }
    }

    pub fn stable_path(&self) -> Option<PathBuf> {
        None
    }

    pub fn ownership(&self) -> io::Result<Option<Ownership>> {
        Ok(None)
    }

    pub fn apply(&self, attributes: &Attributes) -> io::Result<()> {
        set_modified(attributes, &open_attributes(&self.0)?);
        Ok(())
    }

    /// A junction counts as a link.
    pub fn kind(&self, name: &OsStr) -> io::Result<Option<Kind>> {
        match self.0.join(name).symlink_metadata() {
            Ok(found) if found.is_symlink() => Ok(Some(Kind::Link)),
            Ok(found) if found.is_dir() => Ok(Some(Kind::Directory)),
            Ok(_) => Ok(Some(Kind::Other)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn create_directory(&self, name: &OsStr) -> io::Result<()> {
        fs::create_dir(self.0.join(name)).map_err(|error| {
            if error.kind() == ErrorKind::AlreadyExists { ErrorKind::NotADirectory.into() } else { error }
        })
    }

    pub fn open_file(&self, name: &OsStr, access: Access) -> io::Result<File> {
        match access {
            Access::Create => File::create_new(self.0.join(name)),
            // The others are for a file that is a mount point. Here, a busy file is one that a program uses.
            Access::Read | Access::Write | Access::Overwrite => Err(ErrorKind::ResourceBusy.into()),
        }
    }

    pub fn create_symlink(&self, name: &OsStr, target: &[u8], _: &Attributes) -> io::Result<()> {
        os::symlink(target, &self.0.join(name))
    }

    pub fn hard_link(&self, name: &OsStr, to: &Self, new_name: &OsStr) -> io::Result<()> {
        fs::hard_link(self.0.join(name), to.0.join(new_name))
    }

    pub fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))
    }

    pub fn remove(&self, name: &OsStr) -> io::Result<()> {
        remove_file(&self.0.join(name))
    }
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        // A link to a directory is removed like one.
        Err(_) if path.is_symlink() => fs::remove_dir(path),
        // Only a local NTFS disk removes a file that is read-only.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            os::set_mode(&open_attributes(path)?, WRITABLE_MODE)?;
            fs::remove_file(path)
        }
        removed => removed,
    }
}

pub(crate) fn remove_tree(path: &Path) -> io::Result<()> {
    if !path.symlink_metadata()?.is_dir() {
        return remove_file(path);
    }
    // The limit on an entry's name bounds the depth.
    for entry in fs::read_dir(path)? {
        remove_tree(&entry?.path())?;
    }
    fs::remove_dir(path)
}

/// Opens a file or directory to change its times or its attribute "read-only".
fn open_attributes(path: &Path) -> io::Result<File> {
    let access = FILE_READ_ATTRIBUTES | FILE_WRITE_ATTRIBUTES;
    File::options().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

pub(crate) fn resolve_trusted(path: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(path)
}

pub(crate) fn effective_user() -> Option<u32> {
    None
}

pub(crate) fn is_directory_error() -> io::Error {
    ErrorKind::IsADirectory.into()
}

pub(crate) fn set_directory_mode(_: &Path, _: u32) -> io::Result<()> {
    Ok(())
}

pub(crate) fn apply(attributes: &Attributes, file: &File) -> io::Result<()> {
    set_modified(attributes, file);
    os::set_mode(file, attributes.mode)
}

/// A time that the file system cannot store is left out.
fn set_modified(attributes: &Attributes, file: &File) {
    let since_epoch =
        attributes.modified.and_then(|seconds| u64::try_from(seconds).ok()).map(Duration::from_secs);
    if let Some(time) = since_epoch.and_then(|duration| UNIX_EPOCH.checked_add(duration)) {
        let _ = file.set_modified(time);
    }
}

pub(crate) fn open_regular(path: &Path) -> io::Result<File> {
    File::open(path)
}

pub(crate) fn has_other_type(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotADirectory
}

pub(crate) fn is_kernel(_: &Path) -> bool {
    false
}

pub(crate) fn data_ranges(_: &File, _: &Metadata) -> Option<Vec<Range<u64>>> {
    None
}
