//! The readers' view of the log, in memory: its bounds, the vote, and the newest entries.
//!
//! The disk always lags. An entry is added here before `append` returns, and is evicted only once a database has it.
//! Readers check here first, and find all older entries on disk.

use std::collections::VecDeque;
use std::ops::Range;

use openraft::{EntryPayload, LogState};
use parking_lot::Mutex;

use super::block;
use crate::raft_types::{LogEntry, LogId, TypeConfig, Vote};
use crate::storage::StorageError;

struct Cached {
    entry: LogEntry,
    /// Its size for read limits, in bytes.
    weight: usize,
    /// The memory that it takes, bytes.
    memory: usize,
    /// The number of the append that added it.
    append: u64,
}

struct State {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// The last entry, or what was purged last.
    last: Option<LogId>,
    /// The index of the oldest entry that is not purged, or that comes next.
    first: u64,
    /// The index of the oldest entry that is kept for readers of the history; at most `first`.
    history: u64,
    /// The newest entries, without a hole, up to the last.
    cache: VecDeque<Cached>,
    cache_bytes: usize,
    /// The number of the last append.
    appends: u64,
    /// The number of the last append that the databases have.
    kept: u64,
    /// Counts truncations and purges. A reader that began before one reads again.
    epoch: u64,
}

impl State {
    fn next_index(&self) -> u64 {
        self.last.map_or(self.first, |last| last.index + 1)
    }

    fn first_for(&self, reads: Reads) -> u64 {
        match reads {
            Reads::Raft => self.first,
            Reads::History => self.history,
        }
    }

    fn cache_first(&self) -> u64 {
        self.cache.front().map_or(self.next_index(), |cached| cached.entry.log_id.index)
    }

    fn drop_front(&mut self) {
        if let Some(cached) = self.cache.pop_front() {
            self.cache_bytes -= cached.memory;
        }
    }

    fn trim(&mut self, limit: usize) {
        while self.cache_bytes > limit && self.cache.front().is_some_and(|front| front.append <= self.kept) {
            self.drop_front();
        }
    }
}

fn memory_bytes(entry: &LogEntry) -> usize {
    let payload = match &entry.payload {
        EntryPayload::Normal(data) => data.memory_bytes(),
        // Few, and small.
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    size_of::<Cached>() + payload
}

/// The kind of reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reads {
    /// Raft, which reads only unpurged entries.
    Raft,
    /// A reader of the history, which is kept for longer.
    History,
}

/// What a truncation must remove from the disk.
pub(super) struct Truncation {
    /// The first index to remove.
    pub from: u64,
    /// The new last log id.
    pub after: Option<LogId>,
}

/// What a purge means for the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purge {
    /// Raft needs the entries no longer; they stay as history.
    Kept,
    /// A snapshot went beyond the end of the log. All entries are removed, because keeping them would leave a gap.
    Cut,
}

/// The part of a read that is on the disk, and the part that is here.
pub(super) struct Plan {
    /// Counts truncations and purges.
    pub epoch: u64,
    /// The oldest index that can be read.
    pub first: u64,
    /// What has to be read from the disk; may be empty.
    pub disk: Range<u64>,
    /// The entries after `disk`. Empty for a limited read with a non-empty `disk`.
    pub cached: Vec<LogEntry>,
}

/// The bounds of a log when it is opened.
pub(super) struct Bounds {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    /// Where the history begins, if that is recorded.
    pub history: Option<u64>,
    /// The first index of the oldest database, if there is one.
    pub oldest: Option<u64>,
}

/// The in-memory tail of the log.
pub(super) struct Tail {
    state: Mutex<State>,
    cache_limit: usize,
}

impl Tail {
    pub(super) fn new(bounds: &Bounds, cache_limit: usize) -> Self {
        let behind_purged = bounds.purged.map(|purged| purged.index + 1);
        let first = behind_purged.or(bounds.oldest).unwrap_or(0);
        let state = State {
            vote: bounds.vote,
            committed: bounds.committed,
            purged: bounds.purged,
            last: bounds.last,
            first,
            history: bounds.history.or(bounds.oldest).unwrap_or(first).min(first),
            cache: VecDeque::new(),
            cache_bytes: 0,
            appends: 0,
            kept: 0,
            epoch: 0,
        };
        Self { state: Mutex::new(state), cache_limit }
    }

    /// Makes entries readable and passes them to `queue` with the append's number, in one atomic step.
    pub(super) fn append(
        &self,
        entries: Vec<LogEntry>,
        queue: impl FnOnce(Vec<LogEntry>, u64),
    ) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        // An empty log that was never purged may begin anywhere. Raft begins at 0; openraft's conformance suite
        // does not.
        let begins = state.last.is_none();
        let first = match entries.first() {
            Some(entry) if begins => entry.log_id.index,
            _ => state.next_index(),
        };
        for (expected, entry) in (first..).zip(&entries) {
            if entry.log_id.index != expected {
                return Err(StorageError::NotContiguous { expected, found: entry.log_id.index });
            }
        }
        state.appends += 1;
        let append = state.appends;
        if begins {
            state.first = first;
            state.history = first;
        }
        for entry in &entries {
            let weight = block::weight(entry);
            let memory = memory_bytes(entry);
            state.last = Some(entry.log_id);
            state.cache_bytes += memory;
            state.cache.push_back(Cached { entry: entry.clone(), weight, memory, append });
        }
        state.trim(self.cache_limit);
        queue(entries, append);
        Ok(())
    }

    /// All appends up to this one are durable, and can be read from the databases.
    pub(super) fn kept(&self, append: u64) {
        let mut state = self.state.lock();
        state.kept = append;
        state.trim(self.cache_limit);
    }

    /// Makes the entries after `after` unreadable. `None` if there is nothing to remove.
    pub(super) fn truncate(&self, after: Option<LogId>) -> Option<Truncation> {
        let mut state = self.state.lock();
        let from = after.map_or(0, |id| id.index + 1).max(state.first);
        if from >= state.next_index() {
            return None;
        }
        state.epoch += 1;
        while state.cache.back().is_some_and(|cached| cached.entry.log_id.index >= from) {
            if let Some(cached) = state.cache.pop_back() {
                state.cache_bytes -= cached.memory;
            }
        }
        state.last = if from == state.first { state.purged } else { after };
        Some(Truncation { from, after: state.last })
    }

    /// Makes the entries up to `upto` unreadable for Raft. `None` if they are already.
    pub(super) fn purge(&self, upto: LogId) -> Option<Purge> {
        let mut state = self.state.lock();
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return None;
        }
        state.epoch += 1;
        state.purged = Some(upto);
        state.first = upto.index + 1;
        if state.last.is_some_and(|last| last.index >= upto.index) {
            return Some(Purge::Kept);
        }
        state.last = Some(upto);
        state.history = state.first;
        state.cache.clear();
        state.cache_bytes = 0;
        Some(Purge::Cut)
    }

    /// Makes the entries before `index` unreadable for everybody; Raft must not need them. Returns whether that changes
    /// anything.
    pub(super) fn trim(&self, index: u64) -> bool {
        let mut state = self.state.lock();
        if index <= state.history || index > state.first {
            return false;
        }
        state.epoch += 1;
        state.history = index;
        true
    }

    /// Makes the prepended entries from `index` to `end` readable. If the history no longer starts at `end`, a purge is
    /// about to remove them.
    pub(super) fn adopt(&self, index: u64, end: u64) {
        let mut state = self.state.lock();
        if state.history == end {
            state.history = index;
        }
    }

    /// Splits a read of the indexes `range` into what is on the disk and what is here. With `limit`, the part that
    /// is here is at most about that many bytes.
    pub(super) fn plan(&self, reads: Reads, range: &Range<u64>, limit: Option<usize>) -> Plan {
        let state = self.state.lock();
        let first = state.first_for(reads);
        let from = range.start.max(first);
        let end = range.end.min(state.next_index()).max(from);
        let cache_first = state.cache_first();
        let disk = from..end.min(cache_first).max(from);
        let mut cached = Vec::new();
        if limit.is_none() || disk.is_empty() {
            let skip = disk.end.saturating_sub(cache_first) as usize;
            let mut left = limit.unwrap_or(usize::MAX).max(1);
            for item in state.cache.iter().skip(skip) {
                if item.entry.log_id.index >= end || left == 0 {
                    break;
                }
                left = left.saturating_sub(item.weight);
                cached.push(item.entry.clone());
            }
        }
        Plan { epoch: state.epoch, first, disk, cached }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.state.lock().epoch
    }

    /// The purged and the last log id.
    pub(super) fn log_state(&self) -> LogState<TypeConfig> {
        let state = self.state.lock();
        LogState { last_purged_log_id: state.purged, last_log_id: state.last }
    }

    /// The indexes that can be read.
    pub(super) fn indexes(&self, reads: Reads) -> Range<u64> {
        let state = self.state.lock();
        state.first_for(reads)..state.next_index()
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.state.lock().vote
    }

    pub(super) fn set_vote(&self, vote: Vote) {
        self.state.lock().vote = Some(vote);
    }

    pub(super) fn committed(&self) -> Option<LogId> {
        self.state.lock().committed
    }

    pub(super) fn set_committed(&self, committed: Option<LogId>) {
        let mut state = self.state.lock();
        state.committed = state.committed.max(committed);
    }
}
