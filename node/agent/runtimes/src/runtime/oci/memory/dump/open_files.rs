//! Checks that a restore can open the container's files and bind its sockets again.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use sandkeeper_agent_shim::container::restore::among_files_of;

use super::entries::{Entries, FILES, FileEntry, UnixSocket, Watch};
use super::obstacle::Obstacle;
use crate::runtime::supervisor::printable;

/// The [`Remap::kind`] of a file that CRIU reaches through a temporary hard link.
const LINKED: u32 = 0;
/// The [`UnixSocket::state`] of a connected socket.
const ESTABLISHED: u32 = 1;

/// CRIU's `remap_file_path_entry`: a file whose name was deleted.
#[derive(prost::Message)]
struct Remap {
    #[prost(uint32, tag = "1")]
    file: u32,
    #[prost(uint32, tag = "3")]
    kind: u32,
}

/// `first` is the host's id of the container's process 1.
pub(super) fn check(dir: &Path, first: i32) -> io::Result<()> {
    let files: Vec<FileEntry> = Entries::read(dir, FILES)?.decode()?;
    let remaps: Vec<Remap> = Entries::read(dir, "remap-fpath.img")?.decode()?;
    let remaps: BTreeMap<_, _> = remaps.iter().map(|remap| (remap.file, remap)).collect();
    among_files_of(&first, || {
        for file in &files {
            if let Some(regular) = &file.regular {
                check_file(as_path(&regular.path), remaps.get(&file.id).copied())?;
            }
            file.socket.iter().try_for_each(check_socket)?;
            file.inotify.iter().flat_map(|inotify| &inotify.watches).try_for_each(check_watch)?;
        }
        Ok(())
    })
}

fn check_file(path: &Path, remap: Option<&Remap>) -> io::Result<()> {
    // CRIU opens files before it creates threads.
    let parts: Vec<_> = path.iter().map(OsStr::as_bytes).collect();
    if matches!(parts[..], [b"/", b"proc", process, b"task", thread, ..] if process != thread) {
        return Err(Obstacle::FileOfThread { path: printable_path(path) }.into());
    }
    let Some(remap) = remap else { return Ok(()) };
    // CRIU recreates the name for a moment, and would follow a link out of the container.
    let directory = nearest_directory(path)?;
    if directory.canonicalize()? != directory {
        return Err(Obstacle::Moved { path: printable_path(path) }.into());
    }
    // CRIU has removed its link again. Only its archive of a tmpfs still has that.
    if remap.kind == LINKED && statfs(directory)?.filesystem_type() != TMPFS_MAGIC {
        return Err(Obstacle::HardLink { path: printable_path(path) }.into());
    }
    Ok(())
}

/// CRIU would follow a link, and watch its target.
fn check_watch(watch: &Watch) -> Result<(), Obstacle> {
    let path = as_path(&watch.file.path);
    if path.is_symlink() { Err(Obstacle::WatchedLink { path: printable_path(path) }) } else { Ok(()) }
}

fn check_socket(socket: &UnixSocket) -> io::Result<()> {
    let address = as_path(&socket.address);
    if address.as_os_str().is_empty() || socket.state == ESTABLISHED {
        return Ok(());
    }
    let directory = Path::new("/").join(as_path(&socket.directory));
    let path = directory.join(address);
    let can_bind = if socket.deleted {
        directory.is_dir() && nearest_directory(&path).is_ok()
    } else {
        path.metadata().is_ok_and(|file| file.file_type().is_socket())
    };
    if can_bind { Ok(()) } else { Err(Obstacle::Moved { path: printable_path(&path) }.into()) }
}

/// The directory below which CRIU can create the rest of a deleted path.
fn nearest_directory(path: &Path) -> Result<&Path, Obstacle> {
    let is_missing =
        |path: &Path| path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let nearest = path.ancestors().skip(1).find(|ancestor| !is_missing(ancestor));
    nearest.filter(|nearest| nearest.is_dir()).ok_or_else(|| Obstacle::Moved { path: printable_path(path) })
}

/// Stops at a NUL, so an abstract socket's address is empty.
fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes.split(|byte| *byte == 0).next().unwrap_or_default()))
}

fn printable_path(path: &Path) -> String {
    printable(&path.to_string_lossy())
}
