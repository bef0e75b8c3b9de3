//! Log store settings, and fault injection hooks for tests.

use std::fs::File;
use std::sync::Arc;
use std::{fmt, io};

use sandkeeper_failpoints::{Bug, planted};

/// Settings of the log store.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// A new database starts after this many journal bytes, which compress to about a third. Smaller databases are
    /// purged sooner, but there are more of them. A start holds this many bytes in memory.
    pub database_bytes: u64,
    /// The memory limit in bytes for the newest entries, which serve up-to-date followers and watchers. Entries that
    /// are not yet in a database are always kept. They are batched up to a quarter of this size, and take five times
    /// their length on the leader, which also decodes them.
    pub tail_cache_bytes: usize,
    /// Unused in production.
    pub hooks: Hooks,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { database_bytes: 24 << 20, tail_cache_bytes: 8 << 20, hooks: Hooks::default() }
    }
}

/// A point in a multi-step write at which a crash must leave a valid log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// A truncation is recorded, and nothing is removed yet.
    TruncationRecorded,
    /// A truncation has removed one of the databases after its index.
    TruncatedDatabase,
    /// A truncation has copied the sealed database with its index back into the journal, but `end` is not updated yet.
    TakenBack,
    /// A purge is recorded, and no database is removed yet.
    PurgeRecorded,
    /// It is recorded that the history begins later, and no database is removed yet.
    TrimRecorded,
    /// Fetched databases were moved into place, but their adoption is not recorded yet.
    FetchedMoved,
    /// A new database exists but is empty. Its entries are in the journal.
    DatabaseCreated,
    /// A database is durable, but the journal has not restarted yet.
    DatabaseSealed,
}

type SyncData = dyn Fn(&File) -> io::Result<()> + Send + Sync;
type AtStep = dyn Fn(Step) -> io::Result<()> + Send + Sync;

/// Hooks with which tests simulate the disk.
#[derive(Clone, Default)]
pub struct Hooks {
    /// Instead of `File::sync_data`.
    pub sync_data: Option<Arc<SyncData>>,
    /// Called at each [`Step`]; an error there ends the store, as a crash would.
    pub(crate) at_step: Option<Arc<AtStep>>,
}

impl Hooks {
    pub(super) fn sync_data(&self, file: &File) -> io::Result<()> {
        match &self.sync_data {
            None if planted(Bug::SyncTakenOut) => Ok(()),
            None => file.sync_data(),
            Some(sync_data) => sync_data(file),
        }
    }

    pub(super) fn at_step(&self, step: Step) -> io::Result<()> {
        self.at_step.as_ref().map_or(Ok(()), |at_step| at_step(step))
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooks").finish_non_exhaustive()
    }
}

/// The size of one background write. Appends share the disk with it, and wait about a millisecond at 250 MB/s.
pub(super) const BACKGROUND_WRITE_BYTES: usize = 256 << 10;
