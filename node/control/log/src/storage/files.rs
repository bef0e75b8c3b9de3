//! File operations for the data directory. What they create is durable, and private to the node's user.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use super::StorageError;

const PRIVATE_FILE: u32 = 0o600;
const PRIVATE_DIRECTORY: u32 = 0o700;
/// The permission bits of the group and of others.
const SHARED: u32 = 0o077;

/// Makes a [`StorageError`] of an `io::Error`: `.map_err(failed("open", path))`.
pub fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    move |source| StorageError::Io { action, path: path.to_owned(), source }
}

/// Makes a directory's entries durable: without it, a file that was created, renamed or removed in it may be as
/// before after a power cut.
pub(super) fn sync_directory(directory: &Path) -> Result<(), StorageError> {
    sync_file(directory)
}

/// Makes a file (or directory) durable, contents and length.
pub fn sync_file(path: &Path) -> Result<(), StorageError> {
    let file = File::open(path).map_err(failed("open", path))?;
    file.sync_all().map_err(failed("fsync", path))
}

/// Options for writing a file. If they create it, only its owner can access it.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(PRIVATE_FILE);
    options
}

/// Makes the entries of `directory` private, for files that a library has created. Errors are ignored, because some file
/// systems have no modes, and the directory itself is private.
pub(super) fn make_entries_private(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if let Ok(found) = entry.metadata()
            && !found.is_symlink()
            && found.permissions().mode() & SHARED != 0
        {
            let mode = if found.is_dir() { PRIVATE_DIRECTORY } else { PRIVATE_FILE };
            let _ = fs::set_permissions(entry.path(), Permissions::from_mode(mode));
        }
    }
}

/// Logs a warning if other users can look into a data directory that an earlier release created. Its mode is left
/// alone, because its owner may have shared it on purpose.
pub fn warn_if_shared(data_dir: &Path) {
    let is_shared = |path: &Path| path.metadata().is_ok_and(|found| found.permissions().mode() & SHARED != 0);
    if is_shared(data_dir) && is_shared(&data_dir.join("snapshots")) {
        let data_dir = data_dir.display();
        tracing::warn!("other users can read files in the data directory; run `chmod 700 {data_dir}`");
    }
}

/// Creates a private directory durably. Missing parents get the default mode, because others may share them.
pub fn create_directory(directory: &Path) -> Result<(), StorageError> {
    if !directory.exists() {
        let parents = directory.parent().map_or(Ok(()), fs::create_dir_all);
        let created = parents
            .and_then(|()| DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(directory));
        created.map_err(failed("create", directory))?;
    }
    sync_directory(directory)?;
    directory.parent().filter(|above| !above.as_os_str().is_empty()).map_or(Ok(()), sync_directory)
}

/// Replaces a small file: afterwards it holds the old bytes or the new ones, never a mixture.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let temporary = path.with_extension("tmp");
    let mut file =
        private_file().create(true).truncate(true).open(&temporary).map_err(failed("create", &temporary))?;
    file.write_all(bytes).map_err(failed("write", &temporary))?;
    file.sync_all().map_err(failed("fsync", &temporary))?;
    fs::rename(&temporary, path).map_err(failed("rename a new file to", path))?;
    path.parent().map_or(Ok(()), sync_directory)
}
