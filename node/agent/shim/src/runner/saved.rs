//! Saves the layer with a runner's files as a tar archive, and restores it in another runner.
//!
//! No run is alive meanwhile, and no run can reach an archive. An archive therefore has no path that leads through a link.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write as _};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::lgetxattr;

use super::protocol::SAVED_BYTES;

/// See [`super::root`].
const LAYER: &str = "files";
/// The overhead that each directory entry counts towards `SAVED_BYTES`, besides its data.
const ENTRY_BYTES: u64 = 8 << 10;

pub(super) fn save(files: Vec<OwnedFd>) -> io::Result<()> {
    let Some(paths) = list()? else { return Ok(()) };
    let mut archive = tar::Builder::new(BufWriter::new(only(files)?));
    archive.follow_symlinks(false);
    archive.sparse(false);
    for path in paths {
        archive.append_path_with_name(Path::new(LAYER).join(&path), path)?;
    }
    archive.into_inner()?.flush()
}

pub(super) fn restore(files: Vec<OwnedFd>) -> io::Result<()> {
    // The library resolves paths from the root, where the sandbox may have changed the way to this directory.
    std::os::unix::fs::chroot(LAYER)?;
    let mut archive = tar::Archive::new(BufReader::new(only(files)?));
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    archive.unpack("/")
}

fn only(mut files: Vec<OwnedFd>) -> io::Result<File> {
    Ok(files.pop().ok_or(io::ErrorKind::InvalidInput)?.into())
}

/// `None`: the layer is too large, has special files, or hides files of the image.
fn list() -> io::Result<Option<Vec<PathBuf>>> {
    let mut paths = Vec::new();
    let mut pending = vec![PathBuf::new()];
    let mut bytes = 0_u64;
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(Path::new(LAYER).join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let found = entry.metadata()?;
            bytes = bytes.saturating_add(found.len()).saturating_add(ENTRY_BYTES);
            let is_plain = found.is_file() || found.is_symlink() || (found.is_dir() && !hides_files(&path));
            if bytes > SAVED_BYTES || !is_plain {
                return Ok(None);
            }
            pending.extend(found.is_dir().then(|| path.clone()));
            paths.push(path);
        }
    }
    Ok(Some(paths))
}

fn hides_files(directory: &Path) -> bool {
    let has = |name| lgetxattr(Path::new(LAYER).join(directory), name, &mut [0; 1]).is_ok();
    (has("trusted.overlay.opaque") || has("user.overlay.opaque")) && Path::new("/").join(directory).is_dir()
}
