//! Files that survive a power cut: the few calls that all that is kept on disk is made of.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use super::StorageError;

/// Makes a [`StorageError`] of an `io::Error`: `.map_err(failed("open", path))`.
pub(crate) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    move |source| StorageError::Io { action, path: path.to_owned(), source }
}

/// Makes a directory's entries durable: without it, a file that was created, renamed or removed in it may be as
/// before after a power cut.
pub(super) fn sync_directory(directory: &Path) -> Result<(), StorageError> {
    sync_file(directory)
}

/// Makes a file (or directory) durable, contents and length.
pub(super) fn sync_file(path: &Path) -> Result<(), StorageError> {
    let file = File::open(path).map_err(failed("open", path))?;
    file.sync_all().map_err(failed("fsync", path))
}

/// Creates a directory, with those above it, durably.
pub(crate) fn create_directory(directory: &Path) -> Result<(), StorageError> {
    if !directory.exists() {
        fs::create_dir_all(directory).map_err(failed("create", directory))?;
    }
    sync_directory(directory)?;
    directory.parent().filter(|above| !above.as_os_str().is_empty()).map_or(Ok(()), sync_directory)
}

/// Replaces a small file: afterwards it holds the old bytes or the new ones, never a mixture.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary).map_err(failed("create", &temporary))?;
    file.write_all(bytes).map_err(failed("write", &temporary))?;
    file.sync_all().map_err(failed("fsync", &temporary))?;
    fs::rename(&temporary, path).map_err(failed("rename a new file to", path))?;
    path.parent().map_or(Ok(()), sync_directory)
}
