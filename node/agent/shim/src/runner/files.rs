//! Writes a job's files, and opens those that it collects. The calling process is inside the run's root.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use super::protocol::{FEEDBACK, FILES_BYTES, NEXT_PASS, NewFile, Setup};
use crate::StageError;
use crate::forking::socket::{Received, receive, send};

/// Writes the files that arrive on `socket`.
pub(super) fn write_all(setup: &Setup, socket: &UnixStream) -> Result<(), StageError> {
    let dir = &setup.working_dir;
    create_directories(setup, dir)
        .and_then(|()| give(setup, &open(dir, OFlags::DIRECTORY)?))
        .map_err(StageError::context(format!("cannot create the working directory {}", dir.display())))?;
    while let Some(Received { message: file, files: content }) =
        receive::<NewFile>(socket).map_err(StageError::context("cannot receive a file"))?
    {
        let written = write(setup, &file, content).map_err(|error| match error.kind() {
            ErrorKind::StorageFull => io::Error::other(format!("the files exceed {} MiB", FILES_BYTES >> 20)),
            ErrorKind::CrossesDevices => io::Error::other("it is in /dev or /proc"),
            _ => error,
        });
        written.map_err(StageError::context(format!("cannot write {}", file.path)))?;
    }
    Ok(())
}

fn write(setup: &Setup, new: &NewFile, mut content: Vec<OwnedFd>) -> io::Result<()> {
    let path = resolve(setup, &new.path);
    path.parent().map_or(Ok(()), |parent| create_directories(setup, parent))?;
    let mut file = open(&path, OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC)?;
    io::copy(&mut File::from(content.pop().ok_or(ErrorKind::InvalidData)?), &mut file)?;
    file.set_permissions(Permissions::from_mode(if new.executable { 0o755 } else { 0o644 }))?;
    give(setup, &file)
}

/// See [`super::protocol::Run::pass`].
pub(super) fn prepare_feedback(setup: &Setup, pass: u32) -> io::Result<()> {
    match if pass == 0 { fs::remove_dir_all(FEEDBACK) } else { fs::remove_file(NEXT_PASS) } {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => create_directories(setup, Path::new(FEEDBACK)),
    }
}

/// Sends those of `paths` that are regular files, and that the job's user may read.
pub(super) fn collect(setup: &Setup, paths: &[String], socket: &UnixStream) -> io::Result<()> {
    setfsgid(Gid::from_raw(setup.user.gid));
    setfsuid(Uid::from_raw(setup.user.uid));
    for path in paths {
        if let Ok(file) = read(setup, path)
            && file.metadata()?.is_file()
        {
            send(socket, path, &[file.as_fd()])?;
        }
    }
    Ok(())
}

/// Opens a file for reading.
pub(super) fn read(setup: &Setup, path: &str) -> io::Result<File> {
    open(&resolve(setup, path), OFlags::RDONLY)
}

fn resolve(setup: &Setup, path: &str) -> PathBuf {
    path.strip_prefix("~/")
        .map_or_else(|| setup.working_dir.join(path), |rest| Path::new("/").join(&setup.user.home).join(rest))
}

/// A link cannot lead to this process's own files in `/proc`, and a pipe cannot block it.
fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    let within = ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS;
    Ok(openat2(CWD, path, flags | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty(), within)?.into())
}

fn create_directories(setup: &Setup, path: &Path) -> io::Result<()> {
    let mut dir = PathBuf::new();
    for part in path {
        dir.push(part);
        if !dir.is_dir() {
            fs::create_dir(&dir)?;
            give(setup, &open(&dir, OFlags::DIRECTORY)?)?;
        }
    }
    Ok(())
}

fn give(setup: &Setup, file: &File) -> io::Result<()> {
    fchown(file, Some(setup.user.uid), Some(setup.user.gid))
}
