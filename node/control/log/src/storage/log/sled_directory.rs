//! One sled database in its directory, with durable writes.

use std::any::Any;
use std::fs::{self, File, TryLockError};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use sled::IVec;

use super::options::Hooks;
use super::stats::Counters;
use crate::storage::StorageError;
use crate::storage::files::{create_directory, failed, make_entries_private, sync_directory, sync_file};

/// sled's unit of allocation. Large, so that no page is ever more than a quarter of it (see
/// [`MAX_VALUE_BYTES`](super::block::MAX_VALUE_BYTES)). It can't be changed for databases that exist.
const SEGMENT_BYTES: usize = 2 << 20;
/// sled's page cache for each open database. What is read often is in the tail cache.
const CACHE_BYTES: u64 = 4 << 20;

/// An open sled database.
///
/// sled 0.34.7 writes with `sync_file_range`, which is not power-safe, and never calls fsync in `flush`; so this
/// keeps a handle of its own on sled's data file. [`SledDirectory::sync`] is the only thing that makes writes durable.
pub(super) struct SledDirectory {
    dir: PathBuf,
    blobs: PathBuf,
    db: sled::Db,
    file: File,
    hooks: Hooks,
    counters: Arc<Counters>,
}

/// The suffix of a snapshot that sled is still writing: `snap.<position>.generating`.
const UNFINISHED_SNAPSHOT: &str = "generating";

/// The largest size of sled's data file before the first insert: a segment header and empty pages.
const EMPTY_DATA_BYTES: u64 = 96;

/// The size of sled's data file in `dir`, which approximates the bytes written to the database.
pub(super) fn sled_file_bytes(dir: &Path) -> Result<u64, StorageError> {
    let path = dir.join("db");
    fs::metadata(&path).map(|data| data.len()).map_err(failed("read the length of", &path))
}

/// Converts a sled error. An I/O error concerns the data file, unless a file is missing: sled does not report which one.
fn sled_failed(action: &'static str, dir: &Path, source: sled::Error) -> StorageError {
    let error = match source {
        sled::Error::Io(error) => match error.kind() {
            io::ErrorKind::NotFound => return failed(action, dir)(error),
            io::ErrorKind::StorageFull => Errno::ENOSPC.into(),
            io::ErrorKind::QuotaExceeded => Errno::EDQUOT.into(),
            io::ErrorKind::ReadOnlyFilesystem => Errno::EROFS.into(),
            _ => error,
        },
        source => return StorageError::Database { action, dir: dir.to_owned(), source },
    };
    failed(action, &dir.join("db"))(error)
}

/// Runs a sled operation, and turns a panic into a fatal error that names the directory.
fn guarded<T>(dir: &Path, work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(StorageError::Panicked { dir: dir.to_owned(), said: panic_message(panic.as_ref()).to_owned() })
    })
}

/// The message of a panic.
pub(super) fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

/// The longest wait for a dropped database handle to release its lock.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// sled releases its file lock on a background thread shortly after the handle is dropped, so an immediate reopen would
/// fail. The data directory's lock excludes other processes.
fn wait_until_released(data: &Path) -> Result<(), StorageError> {
    if !data.exists() {
        return Ok(());
    }
    let file = File::open(data).map_err(failed("open", data))?;
    let start = Instant::now();
    while matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) && start.elapsed() < RELEASE_TIMEOUT
    {
        std::thread::sleep(Duration::from_millis(1));
    }
    // Opening the database reports any other problem.
    Ok(())
}

/// sled writes its settings in two calls before it creates the data file, and refuses to open with partial settings.
/// They are synced before the first insert, so without data they come from an interrupted creation and are rewritten.
/// With data, partial settings are corrupt, and sled reports that.
fn remove_unfinished_config(config: &Path, data: &Path) -> Result<(), StorageError> {
    if !config.exists() {
        return Ok(());
    }
    let bytes = fs::read(config).map_err(failed("read", config))?;
    let written = bytes.split_last_chunk();
    let whole = written.is_some_and(|(text, crc)| crc32fast::hash(text) == u32::from_le_bytes(*crc));
    let empty = !data.exists()
        || data.metadata().map_err(failed("read the length of", data))?.len() <= EMPTY_DATA_BYTES;
    if !whole && empty {
        tracing::info!(path = %config.display(), "removing the incomplete settings of a new database, left by a crash");
        fs::remove_file(config).map_err(failed("remove", config))?;
    }
    Ok(())
}

/// On open, sled writes a snapshot to a temporary file and renames it. It mistakes a leftover temporary file for the
/// newest snapshot and refuses to open, so a badly timed crash would disable the node. The file is not needed, because
/// the older snapshot and the data remain.
fn remove_unfinished_snapshots(dir: &Path) -> Result<(), StorageError> {
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let path = entry.map_err(failed("list", dir))?.path();
        if path.extension().is_some_and(|extension| extension == UNFINISHED_SNAPSHOT) {
            tracing::info!(path = %path.display(), "removing an incomplete sled snapshot, left by a crash");
            fs::remove_file(&path).map_err(failed("remove", &path))?;
        }
    }
    Ok(())
}

impl SledDirectory {
    /// Opens the database in `dir`, creating it durably if it is not there.
    pub(super) fn open(dir: &Path, hooks: Hooks, counters: Arc<Counters>) -> Result<Self, StorageError> {
        create_directory(dir)?;
        let data = dir.join("db");
        let config = dir.join("conf");
        let blobs = dir.join("blobs");
        // Recovery writes and fsyncs a snapshot of the data, which after a kill -9 may be only in the page cache. A
        // power cut would then leave a snapshot of missing data, which blocks every later open. So sync the data file
        // first.
        for file in [&data, &config] {
            if file.exists() {
                sync_file(file)?;
            }
        }
        wait_until_released(&data)?;
        remove_unfinished_config(&config, &data)?;
        remove_unfinished_snapshots(dir)?;
        let config = sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None);
        let db = guarded(dir, || config.open().map_err(|source| sled_failed("open", dir, source)))?;
        // sled creates its files only while it opens a database.
        make_entries_private(dir);
        let file = File::open(&data).map_err(failed("open", &data))?;
        let directory = Self { dir: dir.to_owned(), blobs, db, file, hooks, counters };
        if let Err(error) = directory.make_durable() {
            // Dropping it would flush again, and panic if that fails.
            std::mem::forget(directory);
            return Err(error);
        }
        Ok(directory)
    }

    /// Makes the files themselves durable, with what sled wrote into them when it opened them.
    fn make_durable(&self) -> Result<(), StorageError> {
        self.sync()?;
        sync_file(&self.dir.join("conf"))?;
        sync_directory(&self.blobs)?;
        sync_directory(&self.dir)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads, iterates and removes; errors go through [`SledDirectory::failed`].
    ///
    /// # Errors
    /// If `work` fails or sled panics, as it often does on unreadable data.
    pub(super) fn with_db<T>(
        &self,
        work: impl FnOnce(&sled::Db) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        guarded(&self.dir, || work(&self.db))
    }

    pub(super) fn is_empty(&self) -> Result<bool, StorageError> {
        self.with_db(|db| Ok(db.is_empty()))
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<IVec>, StorageError> {
        self.with_db(|db| db.get(key).map_err(|e| self.failed("read", e)))
    }

    pub(super) fn insert(&self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.db.insert(key, value).map(drop).map_err(|e| self.failed("write to", e))
    }

    pub(super) fn remove(&self, key: &[u8]) -> Result<(), StorageError> {
        self.db.remove(key).map(drop).map_err(|e| self.failed("remove from", e))
    }

    /// Makes sled write its buffered inserts, which it otherwise holds until it has 2 MiB. This is not durable.
    pub(super) fn flush(&self) -> Result<(), StorageError> {
        self.db.flush().map(drop).map_err(|e| self.failed("flush", e))
    }

    /// Makes everything that was written durable.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        let begun = Instant::now();
        self.flush()?;
        self.hooks.sync_data(&self.file).map_err(failed("fdatasync", &self.dir.join("db")))?;
        self.counters.synced(begun.elapsed());
        self.check_blobs()
    }

    pub(super) fn failed(&self, action: &'static str, source: sled::Error) -> StorageError {
        sled_failed(action, &self.dir, source)
    }

    pub(super) fn corrupt(&self, key: impl Into<String>, what: impl Into<String>) -> StorageError {
        StorageError::CorruptLog { dir: self.dir.clone(), key: key.into(), what: what.into() }
    }

    /// sled moves large pages into separate files that it never fsyncs. Block sizes should prevent that, because such a
    /// page would not be durable.
    fn check_blobs(&self) -> Result<(), StorageError> {
        let mut entries = fs::read_dir(&self.blobs).map_err(failed("list", &self.blobs))?;
        match entries.next() {
            None => Ok(()),
            Some(_) => Err(self.corrupt("blobs/", "sled put a page into a file that is never fsynced")),
        }
    }
}
