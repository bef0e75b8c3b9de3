//! An in-memory cache of the newest applied entries, which serves nearly every watcher.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use openraft::EntryPayload;
use sandkeeper_control_log::raft_types::{EntryData, LogEntry, LogId};
use sandkeeper_statemachine::{Digest, Entry, Revision};
use tokio::task::coop::consume_budget;

/// The memory limit of the feed. A watcher that lags by less (about 20,000 events) never reads the disk.
pub const FEED_BYTES: usize = 16 * 1024 * 1024;
/// Entries that one read takes at most, which bounds how long a reader holds the lock.
const MAX_ENTRIES_PER_READ: usize = 1024;

/// The number of events per unit of tokio's cooperative budget, which is 128 units.
const EVENTS_PER_BUDGET_UNIT: usize = 8;

/// A log entry that changed the state.
#[derive(Clone, Debug)]
pub struct AppliedEntry {
    /// The revision of its first event. Event `i` has revision `first_revision + i`.
    pub first_revision: Revision,
    /// The Raft term of its log id.
    pub term: u64,
    /// The index of its log id.
    pub index: u64,
    /// The entry.
    pub entry: Arc<Entry>,
    /// See [`Self::encoded`].
    for_watchers: Arc<OnceLock<Vec<Bytes>>>,
}

impl AppliedEntry {
    /// Wraps the applied entry with the given log `term` and `index`.
    pub fn new(term: u64, index: u64, entry: Arc<Entry>) -> Self {
        Self { first_revision: entry.base_revision + 1, term, index, entry, for_watchers: Arc::default() }
    }

    /// Its events in the API's encoding, for watchers. They are encoded on first use, and then shared.
    pub fn encoded(&self, encode: impl FnOnce(&Self) -> Vec<Bytes>) -> &[Bytes] {
        self.for_watchers.get_or_init(|| encode(self))
    }

    /// Charges the task's budget per event, so that a long scan yields every thousand or so events, whatever the entry
    /// size.
    pub async fn count_as_work(&self) {
        for _ in 0..=self.entry.events.len() / EVENTS_PER_BUDGET_UNIT {
            consume_budget().await;
        }
    }

    /// The revision of its last event.
    pub fn last_revision(&self) -> Revision {
        self.entry.last_revision()
    }

    /// Converts it back to a log entry.
    pub fn to_log_entry(&self) -> LogEntry {
        let data = EntryData::from_bytes(self.entry.encoded().clone());
        LogEntry { log_id: LogId::new(self.term.into(), self.index), payload: EntryPayload::Normal(data) }
    }

    /// Its length in the log's encoding, in bytes. [`Self::encoded`] is another encoding.
    pub fn encoded_bytes(&self) -> usize {
        self.entry.encoded().len()
    }
}

/// The two digests of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digests {
    /// The revision at which they were taken.
    pub revision: Revision,
    /// The chain over all events up to it.
    pub history: Digest,
    /// The sum over all records.
    pub state: Digest,
}

struct Item {
    applied: AppliedEntry,
    /// Its size in memory.
    bytes: usize,
    /// After the entry.
    digests: Digests,
}

/// A ring of applied entries, without gaps, bounded by the memory that they take.
pub struct Feed {
    items: VecDeque<Item>,
    bytes: usize,
    limit: usize,
}

impl Feed {
    /// An empty feed that keeps about `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self { items: VecDeque::new(), bytes: 0, limit }
    }

    /// Adds the next entry, and drops the oldest ones that no longer fit.
    pub fn push(&mut self, applied: AppliedEntry, digests: Digests) {
        // The cached encoding for watchers adds about the entry's encoded size.
        let bytes = applied.entry.memory_bytes() + applied.encoded_bytes();
        self.bytes += bytes;
        self.items.push_back(Item { applied, bytes, digests });
        while self.bytes > self.limit && self.items.len() > 1 {
            if let Some(dropped) = self.items.pop_front() {
                self.bytes -= dropped.bytes;
            }
        }
    }

    /// Forgets everything: after a snapshot there would be a gap.
    pub fn clear(&mut self) {
        self.items.clear();
        self.bytes = 0;
    }

    /// The revision of the oldest event that is kept.
    pub fn oldest(&self) -> Option<Revision> {
        self.items.front().map(|item| item.applied.first_revision)
    }

    /// The entries from the one that holds event `from`, up to that of event `to`, and up to `max_bytes`, but at
    /// least one. `None` if the feed begins later.
    pub fn read(&self, from: Revision, to: Revision, max_bytes: usize) -> Option<Vec<AppliedEntry>> {
        if self.oldest()? > from {
            return None;
        }
        let start = self.items.partition_point(|item| item.applied.last_revision() < from);
        let mut bytes = 0;
        let mut entries = Vec::new();
        for item in self.items.range(start..).take(MAX_ENTRIES_PER_READ) {
            let size = item.applied.encoded_bytes();
            if item.applied.last_revision() > to || (bytes + size > max_bytes && !entries.is_empty()) {
                break;
            }
            bytes += size;
            entries.push(item.applied.clone());
        }
        Some(entries)
    }

    /// The digests at a revision, if a cached entry ends there.
    pub fn digests_at(&self, revision: Revision) -> Option<Digests> {
        let at = self.items.partition_point(|item| item.digests.revision < revision);
        self.items.get(at).map(|item| item.digests).filter(|digests| digests.revision == revision)
    }
}

#[cfg(test)]
mod tests {
    use test_lives::filler::filler;

    use super::*;

    fn feed(limit: usize, counts: &[usize]) -> Feed {
        let mut feed = Feed::new(limit);
        let mut revision = 0;
        for (index, count) in (0..).zip(counts) {
            let entry = Arc::new(filler(revision, 1, *count));
            revision = entry.last_revision();
            let digests =
                Digests { revision, history: Digest([revision as u8; 32]), state: Digest::default() };
            feed.push(AppliedEntry::new(1, index, entry), digests);
        }
        feed
    }

    fn firsts(entries: &[AppliedEntry]) -> Vec<Revision> {
        entries.iter().map(|entry| entry.first_revision).collect()
    }

    #[test]
    fn a_read_begins_with_the_entry_that_holds_the_event() {
        let feed = feed(usize::MAX, &[2, 3, 1]);
        assert_eq!(firsts(&feed.read(1, 6, usize::MAX).unwrap()), [1, 3, 6]);
        assert_eq!(firsts(&feed.read(4, 6, usize::MAX).unwrap()), [3, 6]);
        assert_eq!(firsts(&feed.read(4, 5, usize::MAX).unwrap()), [3], "6 is not published yet");
        assert_eq!(firsts(&feed.read(7, 9, usize::MAX).unwrap()), [0u64; 0]);
        assert_eq!(firsts(&feed.read(1, 6, 1).unwrap()), [1], "at least one");
    }

    #[test]
    fn the_feed_keeps_the_newest_entries_within_its_limit() {
        let feed = feed(3000, &[1; 50]);
        let oldest = feed.oldest().unwrap();
        assert!(oldest > 1 && oldest < 50, "{oldest}");
        assert!(feed.bytes <= 3000);
        assert!(feed.read(oldest - 1, 50, usize::MAX).is_none());
        assert_eq!(feed.read(oldest, 50, usize::MAX).unwrap().len() as u64, 51 - oldest);
    }

    #[test]
    fn digests_exist_only_at_entry_boundaries() {
        let feed = feed(usize::MAX, &[2, 3, 1]);
        assert_eq!(feed.digests_at(5).unwrap().history, Digest([5; 32]));
        assert_eq!(feed.digests_at(4), None);
        assert_eq!(feed.digests_at(7), None);
    }
}
