//! What the log store has done since it was opened, for `/metrics` and for the trigger of snapshots.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Counters since the log store was opened. They only grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// How often the journal or a database was made durable.
    pub fsyncs: u64,
    /// How long that took in all, in nanoseconds.
    pub fsync_nanos: u64,
    /// How many groups of appends were made durable together.
    pub groups: u64,
    /// How many entries were appended and are durable.
    pub appended_entries: u64,
    /// How many bytes of blocks that was, as they are in the journal.
    pub appended_bytes: u64,
    /// How many log databases were created.
    pub databases_created: u64,
    /// How many log databases were removed from the disk.
    pub databases_removed: u64,
}

/// The counters behind [`LogStats`].
#[derive(Debug, Default)]
pub(super) struct Counters {
    fsyncs: AtomicU64,
    fsync_nanos: AtomicU64,
    groups: AtomicU64,
    appended_entries: AtomicU64,
    appended_bytes: AtomicU64,
    databases_created: AtomicU64,
    databases_removed: AtomicU64,
    pub(super) writer: Activity,
    pub(super) flusher: Activity,
}

/// When a thread last started work or made progress; `None` while it is idle.
#[derive(Debug, Default)]
pub(super) struct Activity(Mutex<Option<Instant>>);

impl Activity {
    pub(super) fn set_busy(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(super) fn set_idle(&self) {
        *self.0.lock() = None;
    }

    fn note_progress(&self) {
        if let Some(since) = &mut *self.0.lock() {
            *since = Instant::now();
        }
    }
}

impl Counters {
    pub(super) fn unfinished_for(&self) -> Option<Duration> {
        let begun = [&self.writer, &self.flusher].into_iter().filter_map(|activity| *activity.0.lock()).min();
        begun.map(|since| since.elapsed())
    }

    pub(super) fn synced(&self, took: Duration) {
        self.fsyncs.fetch_add(1, Ordering::Relaxed);
        self.fsync_nanos.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
        self.note_progress();
    }

    /// Records progress. A slow disk progresses with each fsync or flush, unlike a hung one.
    pub(super) fn note_progress(&self) {
        self.writer.note_progress();
        self.flusher.note_progress();
    }

    pub(super) fn appended(&self, entries: u64, bytes: u64) {
        self.groups.fetch_add(1, Ordering::Relaxed);
        self.appended_entries.fetch_add(entries, Ordering::Relaxed);
        self.appended_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn created(&self) {
        self.databases_created.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn removed(&self) {
        self.databases_removed.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn snapshot(&self) -> LogStats {
        LogStats {
            fsyncs: self.fsyncs.load(Ordering::Relaxed),
            fsync_nanos: self.fsync_nanos.load(Ordering::Relaxed),
            groups: self.groups.load(Ordering::Relaxed),
            appended_entries: self.appended_entries.load(Ordering::Relaxed),
            appended_bytes: self.appended_bytes.load(Ordering::Relaxed),
            databases_created: self.databases_created.load(Ordering::Relaxed),
            databases_removed: self.databases_removed.load(Ordering::Relaxed),
        }
    }
}
