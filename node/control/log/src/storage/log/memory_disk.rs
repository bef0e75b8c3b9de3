//! A model of the log's disk in memory, for simulations.
//!
//! A write reaches the page cache at once, and so survives the process. It survives a power cut for certain only after a sync.
//! A sync that fails loses writes as a power cut does.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use parking_lot::Mutex;
use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::block::weight;
use super::meta::HistoryStart;
use super::tail::Bounds;
use crate::raft_types::{EntryData, LogEntry, LogId, Vote};

/// An atomic change of the disk.
pub(super) enum Write {
    /// An entry, and what was known to be committed.
    Entry(LogEntry, Option<LogId>),
    Committed(Option<LogId>),
    Vote(Vote),
    /// Removes the entries from this index on.
    Truncate(u64),
    Purged(LogId),
    /// Moves the start of the history. Moving it back takes the fetched entries.
    History(HistoryStart, Vec<LogEntry>),
}

/// What a sync makes durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Only entries, because the journal is a file of its own.
    Journal,
    All,
}

/// A use of the disk that may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskAccess {
    /// A write to the page cache.
    Write,
    /// A sync.
    Sync,
}

#[derive(Clone, Default)]
struct Contents {
    entries: BTreeMap<u64, LogEntry>,
    committed: Option<LogId>,
    vote: Option<Vote>,
    purged: Option<LogId>,
    history: Option<HistoryStart>,
}

impl Contents {
    fn apply(&mut self, write: &Write) {
        match write {
            Write::Entry(entry, committed) => {
                self.insert(entry.clone());
                self.committed = *committed;
            }
            Write::Committed(committed) => self.committed = self.committed.max(*committed),
            Write::Vote(vote) => self.vote = Some(*vote),
            Write::Truncate(from) => drop(self.entries.split_off(from)),
            Write::Purged(upto) => self.purged = Some(*upto),
            Write::History(start, fetched) => {
                self.history = Some(*start);
                self.entries = self.entries.split_off(&start.index);
                for entry in fetched {
                    self.insert(entry.clone());
                }
            }
        }
    }

    /// Keeps only the encoded form, as a file does.
    fn insert(&mut self, mut entry: LogEntry) {
        if let EntryPayload::Normal(data) = &mut entry.payload {
            *data = EntryData::from_bytes(data.bytes().clone());
        }
        self.entries.insert(entry.log_id.index, entry);
    }
}

#[derive(Default)]
struct State {
    durable: Contents,
    unsynced: Vec<Write>,
    /// What reads see: `durable` with `unsynced` applied.
    cached: Contents,
}

/// The disk of a [log in memory](super::LogStore::in_memory). It outlives the stores that use it, one at a time. A clone is
/// another handle on the same disk.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
    sync_time: watch::Sender<Duration>,
    faults: Option<fn(DiskAccess) -> io::Result<()>>,
}

impl MemoryDisk {
    /// A handle whose writes and syncs fail when `faults` does.
    pub fn with_faults(self, faults: fn(DiskAccess) -> io::Result<()>) -> Self {
        Self { faults: Some(faults), ..self }
    }

    /// Sets how long a sync takes, including one in progress. The default is zero.
    pub fn set_sync_time(&self, time: Duration) {
        self.sync_time.send_replace(time);
    }

    /// Keeps a random prefix of the unsynced writes, and returns how many were lost. Drop the store's runtime first.
    pub fn cut_power(&self) -> usize {
        let State { durable, unsynced, cached } = &mut *self.state.lock();
        let lost = unsynced.split_off(rand::random_range(0..=unsynced.len()));
        for write in unsynced.drain(..) {
            durable.apply(&write);
        }
        cached.clone_from(durable);
        lost.len()
    }

    fn access(&self, access: DiskAccess) -> io::Result<()> {
        self.faults.map_or(Ok(()), |faults| faults(access)).inspect_err(|_| mark(Mark::LogWriteFailed))
    }

    pub(super) fn write(&self, write: Write) -> io::Result<()> {
        self.access(DiskAccess::Write)?;
        let mut state = self.state.lock();
        state.cached.apply(&write);
        state.unsynced.push(write);
        Ok(())
    }

    /// Makes writes durable after the sync time. Returns how long that took.
    pub(super) async fn sync(&self, scope: Scope) -> io::Result<Duration> {
        let began = Instant::now();
        let mut sync_time = self.sync_time.subscribe();
        while !planted(Bug::SyncTakenOut) {
            let left = sync_time.borrow_and_update().saturating_sub(began.elapsed());
            if left.is_zero() || timeout(left, sync_time.changed()).await.is_err() {
                break;
            }
        }
        self.access(DiskAccess::Sync).inspect_err(|_| _ = self.cut_power())?;
        self.sync_now(scope);
        Ok(began.elapsed())
    }

    pub(super) fn sync_now(&self, scope: Scope) {
        if planted(Bug::SyncTakenOut) {
            return;
        }
        let State { durable, unsynced, .. } = &mut *self.state.lock();
        for write in unsynced.extract_if(.., |write| scope == Scope::All || matches!(write, Write::Entry(..)))
        {
            durable.apply(&write);
        }
    }

    pub(super) fn bounds(&self) -> Bounds {
        let state = self.state.lock();
        let Contents { ref entries, committed, vote, purged, history } = state.cached;
        let last = entries.values().next_back().map(|entry| entry.log_id).max(purged);
        let history = history.map(|start| start.index);
        let oldest = entries.keys().next().copied();
        Bounds { vote, committed: committed.max(purged).min(last), purged, last, history, oldest }
    }

    pub(super) fn history_start(&self) -> Option<HistoryStart> {
        self.state.lock().cached.history
    }

    /// Reads the entries of `range` until `max_bytes` are exceeded.
    pub(super) fn read(&self, range: Range<u64>, max_bytes: usize) -> Vec<LogEntry> {
        let state = self.state.lock();
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (_, entry) in state.cached.entries.range(range) {
            entries.push(entry.clone());
            bytes += weight(entry);
            if bytes >= max_bytes {
                break;
            }
        }
        entries
    }

    /// The oldest index from which the entries up to `upto` fit in `bytes`, with one entry at least. `None` if all fit.
    pub(super) fn first_within(&self, bytes: u64, upto: u64) -> Option<u64> {
        let state = self.state.lock();
        let mut within = None;
        let mut total = 0;
        for (index, entry) in state.cached.entries.range(..=upto).rev() {
            total += weight(entry) as u64;
            if within.is_some() && total > bytes {
                return within;
            }
            within = Some(*index);
        }
        None
    }
}
