//! Operations specific to a directory store. All functions block.
//!
//! An unmounted share looks like an empty directory. A marker file distinguishes the two, so that checkpoints are not
//! written to the local disk under the mount point, and objects are not reported missing.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const MARKER: &str = "sandkeeper-volume-store";

/// Creates the directory and its marker, unless they exist. Only the owner can enter a new directory.
pub(crate) fn create(root: &Path) -> io::Result<()> {
    if root.join(MARKER).try_exists()? {
        return Ok(());
    }
    let parent = root.parent().unwrap_or(root);
    fs::create_dir_all(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(root)?;
    File::create(root.join(MARKER))?.sync_all()?;
    File::open(root)?.sync_all()?;
    File::open(parent)?.sync_all()
}

/// Fails if `root` is not a store.
pub(crate) fn require_marker(root: &Path) -> io::Result<()> {
    if root.join(MARKER).try_exists()? {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "it lacks the file {MARKER}; check that it is mounted, and shared with the control nodes"
    )))
}

/// A file that an unfinished write has left.
pub(crate) struct TemporaryFile {
    pub path: PathBuf,
    /// The name of the object that it was to become.
    pub object: String,
}

/// Lists the temporary files below `root/prefix`.
///
/// `object_store` writes an object as `NAME#NUMBER` and then renames it. A process that is killed leaves that file
/// behind, and listings hide it.
pub(crate) fn temporary_files(root: &Path, prefix: &str) -> io::Result<Vec<TemporaryFile>> {
    let mut found = Vec::new();
    let mut pending = vec![prefix.to_owned()];
    while let Some(directory) = pending.pop() {
        let entries = match fs::read_dir(root.join(&directory)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            if entry.file_type()?.is_dir() {
                pending.push(format!("{directory}/{name}"));
            } else if let Some((object, number)) = name.rsplit_once('#')
                && number.parse::<u32>().is_ok()
            {
                found.push(TemporaryFile { path: entry.path(), object: format!("{directory}/{object}") });
            }
        }
    }
    Ok(found)
}

/// Removes a temporary file of an upload, and the directories of the upload and its owner if they are then empty.
pub(crate) fn remove_temporary(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => {
            let _ = file.ancestors().skip(1).take(2).try_for_each(fs::remove_dir);
            Ok(())
        }
    }
}
