//! Reading the log: for replication and apply (openraft), and for watchers, audit and time travel.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures::{Stream, stream};
use openraft::RaftLogReader;
use sandkeeper_async::try_blocking;

use super::meta::HistoryStart;
use super::shared::{Backend, Shared};
use super::tail::Reads;
use crate::raft_types::{LogEntry, TypeConfig, Vote};
use crate::storage::StorageError;

/// How much is read at once for a follower or for apply. A gRPC message must be able to hold it, with an entry that
/// exceeds it.
const READ_BYTES: usize = 1 << 20;
/// How much is read for a follower at a new position. A new leader finds the end of each follower's log by bisection, and accepts
/// no writes meanwhile. openraft sends entries at each step, which the follower usually has already.
const PROBE_BYTES: usize = 8 << 10;

/// Why history can't be read.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The requested entries were purged.
    #[error("the log before index {oldest} is purged")]
    Purged {
        /// The oldest index that can be read.
        oldest: u64,
    },
    /// The disk of this node failed.
    #[error("the log cannot be read")]
    Fault(#[from] StorageError),
}

/// Reads the log. Cheap to clone; any number of readers may read at once.
#[derive(Clone)]
pub struct LogReader {
    shared: Arc<Shared>,
    /// The index after the last entry that was read for replication. Each follower has its own reader.
    replicated_to: Option<u64>,
}

impl LogReader {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, replicated_to: None }
    }

    /// The index of the oldest readable entry, even if Raft has purged it. For an empty log, the next index.
    pub fn first_index(&self) -> u64 {
        self.shared.tail.indexes(Reads::History).start
    }

    /// The index of the oldest entry that Raft can read: what is not purged.
    pub fn first_raft_index(&self) -> u64 {
        self.shared.tail.indexes(Reads::Raft).start
    }

    /// Whether the log has every entry after `last`. `None` means the empty state, for which an empty log returns
    /// false.
    pub fn follows(&self, last: Option<u64>) -> bool {
        let entries = self.shared.tail.indexes(Reads::Raft);
        match last {
            Some(last) => entries.start <= last + 1,
            None => entries.start == 0 && !entries.is_empty(),
        }
    }

    /// Where the history on this disk begins, if not where the log began.
    pub fn history_start(&self) -> Option<HistoryStart> {
        self.shared.history_start()
    }

    /// The index of the last entry, durable or not, committed or not; `None` if there is none.
    pub fn last_index(&self) -> Option<u64> {
        let indexes = self.shared.tail.indexes(Reads::Raft);
        if indexes.is_empty() { None } else { indexes.end.checked_sub(1) }
    }

    /// Entries from `index` on: at least one, then as many as make up about `max_bytes`; none if the log ends before
    /// it. They need not be committed; what a watcher sees must be bounded by what is applied.
    ///
    /// # Errors
    /// If `index` is purged, or the disk fails.
    pub async fn entries_from(&self, index: u64, max_bytes: usize) -> Result<Vec<LogEntry>, HistoryError> {
        let (first, entries) = self.read(Reads::History, index..u64::MAX, Some(max_bytes)).await?;
        if index < first { Err(HistoryError::Purged { oldest: first }) } else { Ok(entries) }
    }

    /// The oldest index from which the log up to `upto` fits in `bytes` on disk. Rounded to whole databases, and always
    /// includes the one with `upto`. `None` if the whole log fits.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn first_within(&self, bytes: u64, upto: u64) -> Result<Option<u64>, StorageError> {
        self.shared.check()?;
        self.read_disk(move |shared| match &shared.backend {
            Backend::Files(databases) => databases.first_within(bytes, upto),
            Backend::Memory(memory) => Ok(memory.first_within(bytes, upto)),
        })
        .await
    }

    /// Indexes the block positions of one sealed database, for fast reads. Returns false if all are indexed.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn find_places(&self) -> Result<bool, StorageError> {
        self.shared.check()?;
        let Some(committed) = self.shared.tail.committed() else { return Ok(false) };
        self.read_disk(move |shared| match &shared.backend {
            Backend::Files(databases) => databases.find_places(committed.index),
            Backend::Memory(_) => Ok(false),
        })
        .await
    }

    /// Reads the entries of `range`, or a prefix if there is a limit. Returns the oldest readable index and the
    /// entries.
    async fn read(
        &self,
        reads: Reads,
        range: Range<u64>,
        limit: Option<usize>,
    ) -> Result<(u64, Vec<LogEntry>), StorageError> {
        loop {
            self.shared.check()?;
            let plan = self.shared.tail.plan(reads, &range, limit);
            if plan.disk.is_empty() {
                return Ok((plan.first, plan.cached));
            }
            let disk = plan.disk.clone();
            let max_bytes = limit.unwrap_or(usize::MAX);
            let read = self
                .read_disk(move |shared| match &shared.backend {
                    Backend::Files(databases) => databases.read(disk.start, disk.end, max_bytes),
                    Backend::Memory(memory) => Ok(memory.read(disk, max_bytes)),
                })
                .await;
            // A concurrent truncation or purge may have removed entries, so plan the read again.
            if self.shared.tail.epoch() != plan.epoch {
                continue;
            }
            let mut entries = read?;
            check_complete(&entries, &plan.disk, limit.is_none())?;
            entries.extend(plan.cached);
            return Ok((plan.first, entries));
        }
    }

    /// Runs something that reads the disk, off the runtime.
    async fn read_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Shared) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let shared = Arc::clone(&self.shared);
        match try_blocking(move || read(&shared)).await {
            Ok(result) => result,
            Err(error) => Err(StorageError::Stopped { cause: format!("reading the log failed: {error}") }),
        }
    }
}

/// Checks that the disk has the entries that the log's bounds imply.
fn check_complete(entries: &[LogEntry], wanted: &Range<u64>, all: bool) -> Result<(), StorageError> {
    let begins = entries.first().is_some_and(|entry| entry.log_id.index == wanted.start);
    let ends = !all || entries.last().is_some_and(|entry| entry.log_id.index + 1 == wanted.end);
    if begins && ends {
        return Ok(());
    }
    let found = entries.first().zip(entries.last());
    let found =
        found.map_or("nothing".to_owned(), |(a, b)| format!("{} to {}", a.log_id.index, b.log_id.index));
    Err(StorageError::CorruptLog {
        dir: "log".into(),
        key: wanted.start.to_string(),
        what: format!(
            "gap in the log: entries before {} were requested, but the disk has {found}",
            wanted.end
        ),
    })
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let (_, entries) = self.read(Reads::Raft, bounds(&range), None).await?;
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.shared.check()?;
        Ok(self.shared.tail.vote())
    }

    /// Reads at most about [`READ_BYTES`]. Returns nothing if `start` is purged, which openraft treats as a heartbeat.
    /// Otherwise it would send entries from a different index than it claims (#1795).
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<LogEntry>, io::Error> {
        let limit = if self.replicated_to == Some(start) { READ_BYTES } else { PROBE_BYTES };
        let (first, entries) = self.read(Reads::Raft, start..end, Some(limit)).await?;
        self.replicated_to = entries.last().map(|entry| entry.log_id.index + 1);
        Ok(if start < first { Vec::new() } else { entries })
    }

    /// In pieces of [`READ_BYTES`], so that no single read takes long. openraft collects all of them.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<LogEntry, io::Error>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let state =
            Piecewise { reader: self.clone(), left: bounds(&range), begun: false, read: VecDeque::new() };
        stream::try_unfold(state, |mut state| async move {
            let entry = state.next().await?;
            Ok(entry.map(|entry| (entry, state)))
        })
    }
}

/// A read that goes on where the last piece ended.
struct Piecewise {
    reader: LogReader,
    left: Range<u64>,
    begun: bool,
    read: VecDeque<LogEntry>,
}

impl Piecewise {
    async fn next(&mut self) -> Result<Option<LogEntry>, StorageError> {
        if self.read.is_empty() && !self.left.is_empty() {
            let (first, entries) = self.reader.read(Reads::Raft, self.left.clone(), Some(READ_BYTES)).await?;
            if self.begun && first > self.left.start {
                let cause = format!("entry {} was purged while it was read", self.left.start);
                return Err(StorageError::Stopped { cause });
            }
            self.begun = true;
            self.left.start = entries.last().map_or(self.left.end, |entry| entry.log_id.index + 1);
            self.read = entries.into();
        }
        Ok(self.read.pop_front())
    }
}
