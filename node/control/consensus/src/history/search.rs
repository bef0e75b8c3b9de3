//! Finds a subject's newest events, using the index and scanning whatever it does not cover.

use sandkeeper_async::try_blocking;
use sandkeeper_control_log::storage::describe;
use sandkeeper_statemachine::{Event, Revision, Timestamp};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::index::{Key, Places, SubjectIndex};
use super::{AppliedEntry, History, HistoryError};

/// The number of revisions scanned at a time.
const SCAN_REVISIONS: Revision = 4_096;
/// Encoded entries that are read at a time, bytes.
const READ_BYTES: usize = 1024 * 1024;

/// Receives the matching events, newest first.
pub trait Sink {
    /// Whether an event is wanted.
    fn wants(&self, event: &Event) -> bool;

    /// Takes an event that is wanted.
    fn take(&mut self, revision: Revision, time: Timestamp, event: &Event);

    /// Whether no more is wanted, and why.
    fn is_done(&self) -> Option<Ended>;
}

/// Why a search ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// There are no older matches.
    Complete,
    /// There may be more matches: the sink is full, or the deadline has passed.
    More,
    /// The history of this node does not reach further back.
    Compacted {
        /// The oldest revision that it has.
        oldest: Revision,
    },
}

/// Where to search.
pub struct Search<'a> {
    pub history: &'a History,
    pub index: &'a SubjectIndex,
    /// Limits concurrent scans, which read and decode unindexed history from disk.
    pub scans: &'a Semaphore,
    /// Taken before `scans`. A namespace's searches share one, so that they cannot fill the queue for others.
    pub turn: &'a Semaphore,
    pub key: Key,
    pub deadline: Instant,
}

impl<'a> Search<'a> {
    /// Looks for events up to revision `newest`, newest first, in what this node has.
    ///
    /// # Errors
    /// If this node's disk fails.
    pub async fn run(&self, newest: Revision, sink: &mut (impl Sink + Send)) -> Result<Ended, HistoryError> {
        let mut permit = None;
        let mut end = newest;
        while end > 0 {
            if let Some(ended) = sink.is_done() {
                return Ok(ended);
            }
            let oldest = self.history.oldest_revision();
            if end < oldest {
                return Ok(Ended::Compacted { oldest: end + 1 });
            }
            if Instant::now() >= self.deadline {
                return Ok(Ended::More);
            }
            let covered_from = if let Some(places) = self.lookup(end).await? {
                self.take(&places, oldest, sink).await
            } else {
                let start = end
                    .saturating_sub(SCAN_REVISIONS - 1)
                    .max(self.index.covered_before(end) + 1)
                    .max(oldest);
                if permit.is_none() && !self.history.remembers(start) {
                    permit = Some(self.permit().await?);
                }
                self.scan(start, end, sink).await
            };
            end = match covered_from {
                Ok(start) => start - 1,
                // Part of the range was purged meanwhile. Scan the rest.
                Err(HistoryError::Compacted { oldest }) if oldest <= end => continue,
                Err(HistoryError::Compacted { .. }) => return Ok(Ended::Compacted { oldest: end + 1 }),
                Err(error) => return Err(error),
            };
        }
        Ok(sink.is_done().unwrap_or(Ended::Complete))
    }

    async fn permit(&self) -> Result<[SemaphorePermit<'a>; 2], HistoryError> {
        let both = async { Some([self.turn.acquire().await.ok()?, self.scans.acquire().await.ok()?]) };
        timeout_at(self.deadline, both).await.ok().flatten().ok_or(HistoryError::Busy)
    }

    async fn lookup(&self, end: Revision) -> Result<Option<Places>, HistoryError> {
        let index = self.index.clone();
        let key = self.key;
        match try_blocking(move || index.lookup(key, end)).await {
            Ok(found) => found.map_err(|fault| HistoryError::Fault(describe(&fault))),
            Err(error) => Err(HistoryError::Fault(error.to_string())),
        }
    }

    /// Reads the events at the given positions. Returns the revision from which the results are complete.
    async fn take(
        &self,
        places: &Places,
        oldest: Revision,
        sink: &mut (impl Sink + Send),
    ) -> Result<Revision, HistoryError> {
        let mut entry: Option<AppliedEntry> = None;
        for place in places.places.iter().take_while(|place| place.revision >= oldest) {
            if sink.is_done().is_some() || Instant::now() >= self.deadline {
                return Ok(place.revision + 1);
            }
            let applied = match entry.take().filter(|applied| applied.index == place.index) {
                Some(applied) => applied,
                None => match self.history.entry_at(place.index, place.revision).await {
                    // Newer events were already collected.
                    Err(HistoryError::Compacted { .. }) => return Ok(place.revision + 1),
                    read => read?,
                },
            };
            offer(&applied, place.revision, sink);
            entry = Some(applied);
        }
        Ok(places.from.max(oldest))
    }

    /// Scans the revisions from `start` to `end`.
    async fn scan(
        &self,
        start: Revision,
        end: Revision,
        sink: &mut (impl Sink + Send),
    ) -> Result<Revision, HistoryError> {
        let mut found = Vec::new();
        let mut next = start;
        while next <= end {
            let entries = self.history.read_here(next, READ_BYTES).await?;
            let Some(last) = entries.last() else { break };
            let last = last.last_revision();
            for applied in entries {
                for (revision, event) in (applied.first_revision..).zip(&applied.entry.events) {
                    if (next..=end).contains(&revision) && sink.wants(event) {
                        found.push((revision, applied.clone()));
                    }
                }
            }
            next = last + 1;
            // Reads from memory never yield.
            yield_now().await;
        }
        for (revision, applied) in found.into_iter().rev() {
            if sink.is_done().is_some() {
                break;
            }
            offer(&applied, revision, sink);
        }
        Ok(start)
    }
}

/// Gives an event of an entry to the sink, if it is wanted.
fn offer(applied: &AppliedEntry, revision: Revision, sink: &mut impl Sink) {
    let at = (revision - applied.first_revision) as usize;
    if let Some(event) = applied.entry.events.get(at).filter(|event| sink.wants(event)) {
        sink.take(revision, applied.entry.time_of(at), event);
    }
}
