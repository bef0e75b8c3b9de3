//! Writes files. Unless a write appends, the file changes only after all of its content has arrived.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufRead as _, ErrorKind, Seek as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    Access, AtFlags, CWD, FallocateFlags, MemfdFlags, Mode, OFlags, access, fallocate, linkat, memfd_create,
};
use rustix::io::Errno;
use sandkeeper_archive::temporary_name;
use sandkeeper_proto::v1;

use super::attributes;
use super::error::too_many;
use super::info::send_one;
use super::paths::{WriteTarget, create_parents, names_directory, open_regular, write_target};
use super::streams::Stdin;
use crate::connection::Connection;
use crate::message;
use crate::rootfs::layers::path_of;

const DEFAULT_MODE: u32 = 0o644;
/// The most content that is held in memory for a file whose directory is not writable.
const MAX_BUFFERED_BYTES: u64 = 64 * 1024 * 1024;

/// The caller of a task that writes one or more files.
pub(super) struct Upload<'a> {
    connection: &'a mut Connection,
    has_started: bool,
}

impl<'a> Upload<'a> {
    pub(super) fn new(connection: &'a mut Connection) -> Self {
        Self { connection, has_started: false }
    }
}

/// Writes the next file.
pub(super) fn write(upload: &mut Upload<'_>, path: &Path, options: &v1::WriteOperation) -> io::Result<()> {
    if options.parents && !names_directory(path) {
        create_parents(path)?;
    }
    let WriteTarget { path: target, existing } = write_target(path)?;
    let written = if options.append {
        let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE;
        let mut file = open_regular(&target, flags, options.mode.unwrap_or(DEFAULT_MODE))?;
        attributes::set(&file, &options.attributes)?;
        set_mode(&file, options.mode)?;
        receive(upload, &mut file, u64::MAX)?;
        file.metadata()?
    } else if let Some(old) = existing {
        replace(upload, &target, &old, options)?
    } else {
        let mut new = Temporary::beside(&target)?;
        attributes::set(&new.file, &options.attributes)?;
        receive(upload, &mut new.file, u64::MAX)?;
        new.install(&target, options.mode.unwrap_or(DEFAULT_MODE))?
    };
    send_one(upload.connection, path, &target, &written)
}

/// Replaces a file by a rename where that keeps its owner, and otherwise overwrites it.
fn replace(
    upload: &mut Upload<'_>,
    target: &Path,
    old: &Metadata,
    options: &v1::WriteOperation,
) -> io::Result<Metadata> {
    // A rename would ignore the file's own permissions.
    access(target, Access::WRITE_OK)?;
    let mut new = match Temporary::beside(target) {
        Ok(new) => new,
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            return Err(error);
        }
        Err(_) => {
            let mut buffer = File::from(memfd_create("content", MemfdFlags::CLOEXEC)?);
            receive(upload, &mut buffer, MAX_BUFFERED_BYTES)?;
            return overwrite(target, &mut buffer, options);
        }
    };
    attributes::set(&new.file, &options.attributes)?;
    receive(upload, &mut new.file, u64::MAX)?;
    if fchown(&new.file, Some(old.uid()), Some(old.gid())).is_ok() {
        match new.install(target, options.mode.unwrap_or(old.mode() & 0o7777)) {
            // The file is a mount point, as /etc/hosts is.
            Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {}
            other => return other,
        }
    }
    overwrite(target, &mut new.file, options)
}

fn overwrite(target: &Path, content: &mut File, options: &v1::WriteOperation) -> io::Result<Metadata> {
    let mut file = open_regular(target, OFlags::WRONLY, 0)?;
    let size = content.metadata()?.len();
    // Where the file system can reserve space, a full disk leaves the old content.
    if let Err(error @ (Errno::NOSPC | Errno::DQUOT)) = fallocate(&file, FallocateFlags::KEEP_SIZE, 0, size) {
        return Err(error.into());
    }
    attributes::clear(&file)?;
    attributes::set(&file, &options.attributes)?;
    set_mode(&file, options.mode)?;
    content.rewind()?;
    io::copy(content, &mut file)?;
    if file.metadata()?.len() > size {
        file.set_len(size)?;
    }
    file.metadata()
}

/// Writes the input up to its next end to `file`. The first call reports the start of the task.
fn receive(upload: &mut Upload<'_>, file: &mut File, limit: u64) -> io::Result<()> {
    if !upload.has_started {
        upload.has_started = true;
        upload.connection.send(message::started(None, 0))?;
    }
    let mut stdin = Stdin::new(upload.connection);
    let mut total = 0;
    loop {
        let bytes = stdin.fill_buf()?;
        let count = bytes.len();
        if count == 0 {
            return Ok(());
        }
        total += count as u64;
        if total > limit {
            let why =
                format!("its directory is not writable, which limits the content to {} MiB", limit >> 20);
            return Err(too_many(why));
        }
        file.write_all(bytes)?;
        stdin.consume(count);
    }
}

fn set_mode(file: &File, mode: Option<u32>) -> io::Result<()> {
    mode.map_or(Ok(()), |mode| file.set_permissions(Permissions::from_mode(mode)))
}

/// A file in the directory of its final name. It is removed unless it is installed.
struct Temporary {
    file: File,
    path: PathBuf,
    /// Where the file system allows it, the file has no name at first, so that even a kill leaves nothing behind.
    has_name: bool,
}

impl Temporary {
    fn beside(target: &Path) -> io::Result<Self> {
        let path = target.with_file_name(temporary_name());
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let unnamed = rustix::fs::open(target.with_file_name("."), flags, Mode::RUSR | Mode::WUSR);
        if let Some(file) = unnamed.ok().map(File::from).filter(|file| path_of(file).exists()) {
            return Ok(Self { file, path, has_name: false });
        }
        let file = open_regular(&path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, 0o600)?;
        Ok(Self { file, path, has_name: true })
    }

    fn install(&mut self, target: &Path, mode: u32) -> io::Result<Metadata> {
        if !self.has_name {
            linkat(CWD, path_of(&self.file), CWD, &self.path, AtFlags::SYMLINK_FOLLOW)?;
            self.has_name = true;
        }
        set_mode(&self.file, Some(mode))?;
        fs::rename(&self.path, target)?;
        self.has_name = false;
        self.file.metadata()
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if self.has_name {
            // The caller gets the error that caused this.
            let _ = fs::remove_file(&self.path);
        }
    }
}
