//! Checks a whole log, one database at a time, and continues after each fault. Opening a database writes to it, so
//! callers must pass copies.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::block::assembler::Assembler;
use super::database::Database;
use super::databases::places::Places;
use super::end::{self, EndRecord};
use super::journal::{self, Journal, JournalStart, Replay};
use super::meta::Meta;
use super::newest::later_database_message;
use super::options::{Hooks, LogOptions};
use super::promised::Promised;
use super::{HistoryStart, databases};
use crate::raft_types::{LogEntry, LogId};
use crate::storage::StorageError;

/// The name of the directory of the records that are not entries.
pub const META: &str = databases::META;
/// The name of the file that records what was durable.
pub const END: &str = end::NAME;
/// The name of the file that holds all entries of the newest database.
pub const JOURNAL: &str = journal::NAME;

/// The first index of the database with this directory name; `None` for any other name.
pub fn first_of(name: &str) -> Option<u64> {
    databases::first_of(name)
}

/// A log's recorded metadata.
#[derive(Clone, Copy, Debug, Default)]
pub struct Recorded {
    /// Index and, if that is recorded, term of an entry that was durable.
    pub durable: Option<(u64, Option<u64>)>,
    /// The last log id that was known to be committed.
    pub committed: Option<LogId>,
    /// Where the history begins, if not where the log began.
    pub history: Option<HistoryStart>,
    /// The last purged log id.
    pub purged: Option<LogId>,
    /// Where the journal starts. Databases from there on are ignored. `None` for an older format without a journal.
    journal: Option<JournalStart>,
}

impl Recorded {
    /// The first index in the journal.
    pub fn journal_begins(&self) -> Option<u64> {
        self.journal.map(|start| start.first)
    }
}

/// Reads `meta/` and `end` in the log directory `root`. Needs no other files.
pub fn records(root: &Path, log_is_empty: bool, fault: &mut dyn FnMut(StorageError)) -> Recorded {
    let mut found = |read: Result<Option<EndRecord>, StorageError>| {
        read.unwrap_or_else(|error| {
            fault(error);
            None
        })
    };
    let record = found(end::read(root).map(|found| found.map(|found| found.record)));
    // One damaged slot does not stop a node, but a check reports it.
    if let Ok(Some(end::Found { damaged: Some(end::DamagedSlot { offset, what }), .. })) = end::read(root) {
        fault(StorageError::CorruptFile { path: root.join(END), offset, what });
    }
    let meta = match Meta::open(&root.join(META), log_is_empty, Hooks::default(), Arc::default()) {
        Ok(meta) => meta,
        Err(error) => {
            fault(error);
            let EndRecord { durable, committed, journal, .. } = record.unwrap_or_default();
            let durable = durable.map(|id| (id.index, Some(id.leader_id.term)));
            return Recorded { durable, committed, journal, ..Recorded::default() };
        }
    };
    if meta.age.has_end() && record.is_none() && !root.join(END).exists() {
        fault(end::missing(root));
    }
    let promised = Promised::new(&meta, record.unwrap_or_default());
    if let Err(error) = promised.last_vote(&meta) {
        fault(error);
    }
    let Promised { durable, committed, .. } = promised;
    let journal = record.and_then(|record| record.journal);
    Recorded { durable, committed, history: meta.history, purged: meta.purged, journal }
}

/// The first index in the journal of the log directory `root`, if it can be read.
pub fn journal_begins(root: &Path) -> Option<u64> {
    end::read(root).ok()??.record.journal.map(|start| start.first)
}

/// What the journal in a log directory holds.
pub struct ReadJournal {
    pub entries: Vec<LogEntry>,
    /// Why it ends where it does, or what is wrong with it.
    pub end: Result<String, StorageError>,
}

/// Reads the journal in the log directory `root`; None if there is none. `databases`: those in the real directory.
pub fn read_journal(
    root: &Path,
    recorded: &Recorded,
    mut databases: impl Iterator<Item = u64>,
) -> Option<ReadJournal> {
    let start = recorded.journal?;
    let mut replay = Replay::new(start);
    let read = Journal::open(root, &LogOptions::default(), Arc::default()).and_then(|mut journal| {
        let why = journal.read(start, &mut replay)?;
        match databases.find(|first| *first > start.first) {
            Some(behind) if !replay.entries.is_empty() => {
                Err(journal.corrupt(later_database_message(start, behind)))
            }
            _ => Ok(why),
        }
    });
    Some(ReadJournal { entries: replay.entries, end: read })
}

/// Reports every entry of the database in `dir`, and every read error. Returns the index of an incomplete last entry,
/// whose write a crash may have interrupted.
pub fn read_database(
    dir: &Path,
    first: u64,
    each: &mut dyn FnMut(Result<LogEntry, StorageError>),
) -> Option<u64> {
    let database = match Database::open(dir, first, Hooks::default(), Arc::default()) {
        Ok(database) => database,
        Err(error) => {
            each(Err(error));
            return None;
        }
    };
    let mut assembler = Assembler::default();
    let read = database.for_each_block(|key, value| {
        if let Err(error) = assembler.take(key, value, &mut |entry| each(Ok(entry))) {
            each(Err(database.unreadable(key, error)));
        }
    });
    if let Err(error) = read {
        each(Err(error));
    }
    assembler.unfinished()
}

/// Checks the `places` file of the database in `dir`, if it has one. Returns the number of its blocks.
pub fn places(dir: &Path) -> Option<io::Result<u64>> {
    databases::places::exist(dir).then(|| Places::check(dir))
}
