//! History fetched from a peer. It is stored as ordinary log databases in a separate directory until it is verified. A
//! start removes that directory, so crash leftovers are never used.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

use super::block::BlockBuilder;
use super::database::Database;
use super::databases::{FETCHING, name_of};
use super::meta::HistoryStart;
use super::options::LogOptions;
use super::stats::Counters;
use crate::raft_types::LogEntry;
use crate::storage::StorageError;
use crate::storage::files::{create_directory, failed, sync_directory};

/// The bytes per sync. One large sync would delay the log's own, which shares the disk.
const SYNC_BYTES: u64 = 4 << 20;

/// Collects consecutive entries. Dropping it removes whatever was not adopted. All methods block.
pub struct FetchedLog {
    directory: PathBuf,
    start: HistoryStart,
    end: u64,
    databases: Vec<(u64, PathBuf)>,
    /// A log in memory collects its entries here, and has no databases.
    entries: Option<Vec<LogEntry>>,
    current: Option<Database>,
    current_bytes: u64,
    unsynced_bytes: u64,
    options: LogOptions,
    counters: Arc<Counters>,
}

impl fmt::Debug for FetchedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FetchedLog({} to {})", self.start.index, self.end)
    }
}

impl FetchedLog {
    pub(super) fn begin(
        root: &Path,
        start: HistoryStart,
        options: &LogOptions,
        in_memory: bool,
    ) -> Result<Self, StorageError> {
        let directory = root.join(FETCHING);
        if !in_memory {
            remove(&directory)?;
            create_directory(&directory)?;
        }
        Ok(Self {
            directory,
            start,
            end: start.index,
            databases: Vec::new(),
            entries: in_memory.then(Vec::new),
            current: None,
            current_bytes: 0,
            unsynced_bytes: 0,
            options: options.clone(),
            counters: Arc::default(),
        })
    }

    /// Where it begins.
    pub fn start(&self) -> HistoryStart {
        self.start
    }

    /// The index after its last entry.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn databases(&self) -> &[(u64, PathBuf)] {
        &self.databases
    }

    pub(super) fn take_entries(&mut self) -> Vec<LogEntry> {
        self.entries.take().unwrap_or_default()
    }

    /// Adds the entries that follow.
    ///
    /// # Errors
    /// If they do not follow, or I/O fails.
    pub fn append(&mut self, entries: &[LogEntry]) -> Result<(), StorageError> {
        let mut builder = BlockBuilder::new(None);
        for (expected, entry) in (self.end..).zip(entries) {
            let found = entry.log_id.index;
            if found != expected {
                return Err(StorageError::NotContiguous { expected, found });
            }
            builder.push(entry)?;
        }
        if let Some(collected) = &mut self.entries {
            collected.extend_from_slice(entries);
            self.end += entries.len() as u64;
            return Ok(());
        }
        for block in builder.finish() {
            // The parts of one entry stay in one database.
            if block.part == 0 && self.current_bytes >= self.options.database_bytes {
                self.seal()?;
            }
            let current = match &self.current {
                Some(current) => current,
                None => self.begin_database(block.first)?,
            };
            self.unsynced_bytes += current.insert(&block)? as u64;
            self.current_bytes += block.value.len() as u64;
        }
        self.end += entries.len() as u64;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Makes everything durable and closes the databases.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn finish(&mut self) -> Result<(), StorageError> {
        self.seal()?;
        if self.entries.is_some() { Ok(()) } else { sync_directory(&self.directory) }
    }

    fn begin_database(&mut self, first: u64) -> Result<&Database, StorageError> {
        let dir = self.directory.join(name_of(first));
        let database = Database::open(&dir, first, self.options.hooks.clone(), Arc::clone(&self.counters))?;
        self.databases.push((first, dir));
        self.current_bytes = 0;
        Ok(self.current.insert(database))
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.unsynced_bytes = 0;
        self.current.as_ref().map_or(Ok(()), Database::sync)
    }

    fn seal(&mut self) -> Result<(), StorageError> {
        self.sync()?;
        self.current = None;
        Ok(())
    }
}

impl Drop for FetchedLog {
    fn drop(&mut self) {
        self.current = None;
        if let Err(error) = remove(&self.directory) {
            tracing::warn!(%error, "cannot remove discarded history; it will be removed at the next start");
        }
    }
}

fn remove(directory: &Path) -> Result<(), StorageError> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(failed("remove", directory))
    } else {
        Ok(())
    }
}
