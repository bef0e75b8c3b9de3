//! A temporary copy of the files that cannot be opened read-only.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::log::check::{END, JOURNAL, META, journal_begins};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::InspectError;

const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshots";
/// How the directories of the log's databases are named; see `storage::log`.
const DATABASE_PREFIX: &str = "log-";
/// The number of databases that are always copied: the newest one that is not rebuilt from the journal, and the one
/// before it. In older formats, the newest is empty if the node was killed right after creating it.
const ALWAYS_COPIED: usize = 2;

/// The copy. Dropping it removes it.
pub(super) struct Copy {
    directory: TempDir,
    data_dir: PathBuf,
}

/// How messages name the copy and the data directory.
pub(super) struct Paths {
    pub copy: String,
    pub data_dir: String,
}

impl Paths {
    /// Makes a message name the original files instead of their copies.
    pub(super) fn in_place(&self, message: &str) -> String {
        message.replace(&self.copy, &self.data_dir)
    }
}

impl Copy {
    /// Creates an empty copy.
    pub(super) fn begin(data_dir: &Path) -> Result<Self, InspectError> {
        // The log holds the environments of all sandboxes, so keep the copy private.
        let closed = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix("sandkeeper-inspect-").permissions(closed).tempdir();
        let directory = directory.map_err(|source| InspectError::Io {
            action: "create a directory in",
            path: std::env::temp_dir(),
            source,
        })?;
        Ok(Self { directory, data_dir: data_dir.to_owned() })
    }

    /// Opens the snapshots through a directory of links to the finished files, because the store deletes unfinished
    /// ones when it opens. It only reads the finished ones.
    pub(super) fn snapshots(&self) -> Result<SnapshotStore, InspectError> {
        let from = self.data_dir.join(SNAPSHOTS);
        let to = self.directory.path().join(SNAPSHOTS);
        fs::create_dir(&to).map_err(|source| failed(&from, &to, source))?;
        for path in list(&from)? {
            if path.extension().is_some_and(|extension| extension == "sk") {
                let link = to.join(path.file_name().unwrap_or_default());
                symlink(&path, &link).map_err(|source| failed(&path, &link, source))?;
            }
        }
        Ok(SnapshotStore::open(&to)?)
    }

    /// Copies the databases needed to read the entries after `applied` (`None`: all entries). The others become empty
    /// directories, because the log store opens only the databases that it reads.
    pub(super) fn log(
        &self,
        applied: Option<u64>,
        cancel: &CancellationToken,
    ) -> Result<PathBuf, InspectError> {
        let from = self.data_dir.join(LOG);
        let to = self.directory.path().join(LOG);
        fs::create_dir(&to).map_err(|source| failed(&from, &to, source))?;
        let mut databases = Vec::new();
        for path in list(&from)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let first = name.strip_prefix(DATABASE_PREFIX).and_then(|number| number.parse::<u64>().ok());
            if let Some(first) = first {
                databases.push((first, path));
            } else if name == META {
                copy_directory(&path, &to.join(name), cancel)?;
            } else if name == END || name == JOURNAL {
                copy_if_there(&path, &to.join(name))?;
            }
        }
        databases.sort_unstable();
        // A start rebuilds the later databases from the journal.
        if let Some(begins) = journal_begins(&from) {
            databases.retain(|(first, _)| *first < begins);
        }
        for (position, (_, path)) in databases.iter().enumerate() {
            let target = to.join(path.file_name().unwrap_or_default());
            let next = databases.get(position + 1).map(|(first, _)| *first);
            let is_unneeded =
                applied.zip(next).is_some_and(|(applied, next)| next <= applied.saturating_add(1));
            if is_unneeded && position + ALWAYS_COPIED < databases.len() {
                fs::create_dir(&target).map_err(|source| failed(path, &target, source))?;
            } else {
                copy_directory(path, &target, cancel)?;
            }
        }
        Ok(to)
    }

    /// Where the copy is.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Copies a subdirectory of the data directory, if it exists.
    pub(super) fn directory_of(
        &self,
        from: &Path,
        to: &Path,
        cancel: &CancellationToken,
    ) -> Result<(), InspectError> {
        let above = to.parent().unwrap_or(self.directory.path());
        fs::create_dir_all(above).map_err(|source| failed(from, to, source))?;
        copy_directory(from, to, cancel)
    }

    /// Replaces the copy's path in an error with the original path. Errors of the disk that holds the copy are
    /// unchanged.
    pub(super) fn in_place(&self, error: InspectError) -> InspectError {
        match error {
            InspectError::Storage(source) => InspectError::Storage(self.storage_in_place(source)),
            InspectError::Log { reached, source } => {
                InspectError::Log { reached, source: self.storage_in_place(source) }
            }
            other => other,
        }
    }

    pub(super) fn paths(&self) -> Paths {
        Paths {
            copy: self.directory.path().display().to_string(),
            data_dir: self.data_dir.display().to_string(),
        }
    }

    fn storage_in_place(&self, error: StorageError) -> StorageError {
        let place = |path: PathBuf| match path.strip_prefix(self.directory.path()) {
            Ok(inner) => self.data_dir.join(inner),
            Err(_) => path,
        };
        match error {
            StorageError::CorruptLog { dir, key, what } => {
                StorageError::CorruptLog { dir: place(dir), key, what }
            }
            StorageError::CorruptFile { path, offset, what } => {
                StorageError::CorruptFile { path: place(path), offset, what }
            }
            StorageError::Panicked { dir, said } => StorageError::Panicked { dir: place(dir), said },
            StorageError::NewerFormat { path, found, supported } => {
                StorageError::NewerFormat { path: place(path), found, supported }
            }
            StorageError::Database { action, dir, source } => {
                StorageError::Database { action, dir: place(dir), source }
            }
            other => other,
        }
    }
}

/// Lists a directory. A missing one counts as empty.
pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>, InspectError> {
    let failed = |source| InspectError::Io { action: "list", path: directory.to_owned(), source };
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
    };
    entries.map(|entry| entry.map(|entry| entry.path()).map_err(failed)).collect()
}

/// Copies recursively. The copies belong to this user and are writable, whatever the originals' permissions.
pub(crate) fn copy_directory(from: &Path, to: &Path, cancel: &CancellationToken) -> Result<(), InspectError> {
    fs::create_dir(to).map_err(|source| failed(from, to, source))?;
    for path in list(from)? {
        if cancel.is_cancelled() {
            return Err(InspectError::Cancelled);
        }
        let target = to.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            copy_directory(&path, &target, cancel)?;
        } else {
            copy_file(&path, &target).map_err(|source| failed(&path, &target, source))?;
        }
    }
    Ok(())
}

/// Copies a file if it exists.
pub(super) fn copy_if_there(from: &Path, to: &Path) -> Result<(), InspectError> {
    if from.exists() {
        copy_file(from, to).map(drop).map_err(|source| failed(from, to, source))
    } else {
        Ok(())
    }
}

fn copy_file(from: &Path, to: &Path) -> io::Result<u64> {
    io::copy(&mut File::open(from)?, &mut File::create_new(to)?)
}

fn failed(from: &Path, to: &Path, source: io::Error) -> InspectError {
    InspectError::Copy { from: from.to_owned(), to: to.to_owned(), source }
}
