//! Counters of the history that is fetched from peers.

use std::sync::atomic::{AtomicU64, Ordering};

/// The progress of fetching history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fetching {
    /// Log entries within the retention that this node does not have yet.
    pub missing_entries: u64,
    /// Log entries that came from peers since the start.
    pub fetched_entries: u64,
    /// How often fetched entries were discarded because they were not this node's history.
    pub thrown_away: u64,
}

/// The counters behind [`Fetching`].
#[derive(Debug, Default)]
pub(crate) struct Progress {
    missing: AtomicU64,
    fetched: AtomicU64,
    thrown_away: AtomicU64,
}

impl Progress {
    pub(crate) fn now(&self) -> Fetching {
        Fetching {
            missing_entries: self.missing.load(Ordering::Relaxed),
            fetched_entries: self.fetched.load(Ordering::Relaxed),
            thrown_away: self.thrown_away.load(Ordering::Relaxed),
        }
    }

    pub(super) fn set_missing(&self, entries: u64) {
        self.missing.store(entries, Ordering::Relaxed);
    }

    pub(super) fn fetched(&self, entries: u64) {
        self.fetched.fetch_add(entries, Ordering::Relaxed);
    }

    pub(super) fn rejected(&self) {
        self.thrown_away.fetch_add(1, Ordering::Relaxed);
    }
}
