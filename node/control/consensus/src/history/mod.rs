//! The history: every applied event, as far back as the log reaches. Watch, audit and time travel read it. The newest
//! part is in memory ([`feed`]), and the rest is the Raft log itself. [`checkpoints`] locate revisions in it, and
//! [`index`] locates a subject's events. History that only peers have is read from them ([`Elsewhere`]).
//!
//! Architecture invariants: no event is stored twice on disk. Reads return exactly what the state applied: they omit
//! skipped entries ([`fold`]) and anything not yet published.

use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use sandkeeper_statemachine::Revision;
use tokio::time::Instant;

pub mod checkpoints;
pub mod feed;
pub mod fold;
pub mod index;
pub mod search;
pub mod topics;

use checkpoints::{Checkpoint, Checkpoints};
use feed::Feed;
pub use feed::{AppliedEntry, Digests, FEED_BYTES};
use fold::{Fold, LogSource, SourceError};
use sandkeeper_control_log::raft_types::LogEntry;
use topics::Topics;

use crate::replica::{Replica, WaitError};

/// Why a part of the history can't be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// It is older than what this node keeps.
    #[error("the oldest retained revision is {oldest}")]
    Compacted {
        /// The oldest revision that can be read, here or anywhere that this node knows of.
        oldest: Revision,
    },
    /// This node was caught up by snapshot and is still fetching older history. No peer that has it responds.
    #[error(
        "this node does not have the history before revision {oldest} yet, and no peer that has it is responding: \
         {why}"
    )]
    NotYet {
        /// The oldest revision that this node has.
        oldest: Revision,
        /// The peers' errors.
        why: String,
    },
    /// Too many history scans are running.
    #[error("this node is serving too many history reads; try again")]
    Busy,
    /// This node's disk failed, or its log is corrupt.
    #[error("cannot read the history: {0}")]
    Fault(String),
}

/// A source for history that this node does not have.
pub trait Elsewhere: Send + Sync + 'static {
    /// Reads entries like [`History::read`]. `oldest` is the oldest revision on this node.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] if no peer has them, otherwise why the peers failed.
    fn read(
        &self,
        from: Revision,
        max_bytes: usize,
        oldest: Revision,
    ) -> BoxFuture<'_, Result<Vec<AppliedEntry>, HistoryError>>;
}

/// What the state machine records while it applies entries.
#[derive(Clone)]
pub struct Recorder {
    recent: Arc<RwLock<Recent>>,
}

struct Recent {
    feed: Feed,
    checkpoints: Checkpoints,
}

impl Recorder {
    /// An empty recorder that keeps about `feed_bytes` of entries.
    pub fn new(feed_bytes: usize) -> Self {
        let recent = Recent { feed: Feed::new(feed_bytes), checkpoints: Checkpoints::default() };
        Self { recent: Arc::new(RwLock::new(recent)) }
    }

    /// Before the log entry at a position is applied.
    pub fn pass(&self, position: Checkpoint) {
        self.recent.write().checkpoints.pass(position);
    }

    /// Adds the checkpoints of older history.
    pub(crate) fn extend_back(&self, older: &[Checkpoint]) {
        self.recent.write().checkpoints.extend_back(older);
    }

    /// After an entry changed the state.
    pub fn applied(&self, entry: AppliedEntry, digests: Digests) {
        self.recent.write().feed.push(entry, digests);
    }

    /// Called when a snapshot replaces the state. `kept` has its checkpoints, if this node has the log before it.
    pub fn restart(&self, kept: Checkpoints, next: Checkpoint) {
        let mut recent = self.recent.write();
        recent.feed.clear();
        recent.checkpoints = kept;
        recent.checkpoints.keep(next);
    }

    /// The checkpoints, for a snapshot.
    pub(crate) fn checkpoints(&self) -> Checkpoints {
        self.recent.read().checkpoints.clone()
    }
}

/// The upper bound of reads, which never return unpublished events.
#[derive(Clone, Copy)]
struct Newest {
    revision: Revision,
    /// The index of the last applied log entry.
    index: u64,
}

/// Where a read finds its entries.
enum Plan {
    Memory(Vec<AppliedEntry>),
    Log(Checkpoint),
    Compacted,
}

/// A handle to the history of this node. Cloning is cheap.
#[derive(Clone)]
pub struct History {
    recorder: Recorder,
    replica: Replica,
    log: Arc<dyn LogSource>,
    elsewhere: Option<Arc<dyn Elsewhere>>,
    /// The applier announces each entry here.
    pub topics: Topics,
}

impl History {
    /// Reads recent entries from `recorder` and older ones from `log`, up to what `replica` has published.
    pub fn new(recorder: Recorder, replica: Replica, log: Arc<dyn LogSource>) -> Self {
        Self { recorder, replica, log, elsewhere: None, topics: Topics::default() }
    }

    /// Reads history that is older than `log` from `elsewhere`.
    pub(crate) fn with_elsewhere(self, elsewhere: Arc<dyn Elsewhere>) -> Self {
        Self { elsewhere: Some(elsewhere), ..self }
    }

    /// The entries from the one that holds event `from` on (it may begin earlier), up to `max_bytes` of encoded
    /// entries, but at least one. Empty if `from` has not happened yet. From a peer, if this node does not reach back.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] if `from` is too old; [`HistoryError::Fault`] if the disk fails.
    pub async fn read(&self, from: Revision, max_bytes: usize) -> Result<Vec<AppliedEntry>, HistoryError> {
        match (self.read_here(from, max_bytes).await, &self.elsewhere) {
            (Err(HistoryError::Compacted { oldest }), Some(elsewhere)) => {
                elsewhere.read(from.max(1), max_bytes, oldest).await
            }
            (read, _) => read,
        }
    }

    /// Like [`Self::read`], but never asks a peer.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn read_here(
        &self,
        from: Revision,
        max_bytes: usize,
    ) -> Result<Vec<AppliedEntry>, HistoryError> {
        let newest = self.newest();
        let from = from.max(1);
        if from > newest.revision {
            return Ok(Vec::new());
        }
        match self.plan(from, newest, max_bytes) {
            Plan::Memory(entries) => Ok(entries),
            Plan::Log(start) => {
                let found = self.read_log(start, from, newest, max_bytes).await?;
                let mut entries = Vec::with_capacity(found.len());
                for log_entry in &found {
                    let applied = fold::applied(log_entry).map_err(|error| self.source_error(error))?;
                    applied.count_as_work().await;
                    entries.push(applied);
                }
                Ok(entries)
            }
            Plan::Compacted => Err(self.compacted()),
        }
    }

    /// Like [`Self::read_here`], but without decoding. Used to serve peers.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub(crate) async fn read_encoded(
        &self,
        from: Revision,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, HistoryError> {
        let newest = self.newest();
        if from > newest.revision {
            return Ok(Vec::new());
        }
        match self.plan(from, newest, max_bytes) {
            Plan::Memory(entries) => Ok(entries.iter().map(AppliedEntry::to_log_entry).collect()),
            Plan::Log(start) => self.read_log(start, from, newest, max_bytes).await,
            Plan::Compacted => Err(self.compacted()),
        }
    }

    /// The oldest revision that [`Self::read`] gives, or the next one, if it gives none.
    pub fn oldest_revision(&self) -> Revision {
        let first_index = self.log.first_index();
        let oldest = {
            let mut recent = self.recorder.recent.write();
            recent.checkpoints.prune_below(first_index);
            let logged = recent.checkpoints.oldest().map(|position| position.revision + 1);
            [logged, recent.feed.oldest()].into_iter().flatten().min()
        };
        let next = self.replica.revision() + 1;
        oldest.map_or(next, |oldest| oldest.min(next))
    }

    /// The newest position at or before a log index, or else the oldest one. A peer fetches the log from there.
    pub(crate) fn position_for(&self, index: u64) -> Option<Checkpoint> {
        let first_index = self.log.first_index();
        self.recorder.recent.write().checkpoints.prune_below(first_index);
        let recent = self.recorder.recent.read();
        recent.checkpoints.at_or_before(index).or(recent.checkpoints.oldest())
    }

    /// The oldest position at or after a log index.
    pub(crate) fn position_at_or_after(&self, index: u64) -> Option<Checkpoint> {
        self.recorder.recent.read().checkpoints.at_or_behind(index)
    }

    /// Whether everything from `revision` on is in memory.
    fn remembers(&self, revision: Revision) -> bool {
        self.recorder.recent.read().feed.oldest().is_some_and(|oldest| oldest <= revision)
    }

    /// The entry at a log index, which holds event `revision`.
    async fn entry_at(&self, index: u64, revision: Revision) -> Result<AppliedEntry, HistoryError> {
        let remembered = self.recorder.recent.read().feed.read(revision, Revision::MAX, 1);
        let remembered = remembered.and_then(|entries| entries.into_iter().next());
        if let Some(applied) = remembered.filter(|applied| applied.index == index) {
            return Ok(applied);
        }
        let entries = self.log.entries_from(index, 1).await.map_err(|error| self.source_error(error))?;
        let wrong = || HistoryError::Fault(format!("log entry {index} does not contain revision {revision}"));
        let applied = entries
            .first()
            .map(fold::applied)
            .ok_or_else(wrong)?
            .map_err(|error| self.source_error(error))?;
        let holds = (applied.first_revision..=applied.last_revision()).contains(&revision);
        if applied.index == index && holds { Ok(applied) } else { Err(wrong()) }
    }

    fn source_error(&self, error: SourceError) -> HistoryError {
        match error {
            SourceError::Purged => self.compacted(),
            SourceError::Fault(fault) => HistoryError::Fault(fault),
        }
    }

    /// The newest revision that [`Self::read`] gives; 0: there is none.
    pub fn newest_revision(&self) -> Revision {
        self.replica.revision()
    }

    /// Waits until there is an event after `revision`.
    ///
    /// # Errors
    /// If there is none by `deadline`, or the node stops.
    pub async fn wait_newer(&self, revision: Revision, deadline: Instant) -> Result<(), WaitError> {
        self.replica.reach_revision(revision + 1, deadline).await
    }

    /// The digests at a revision that an entry ended with. `None` if it is not reached, not the end of an entry, or
    /// too long ago.
    pub fn digests_at(&self, revision: Revision) -> Option<Digests> {
        let newest = self.replica.look(|view| digests_of(&view.state));
        if newest.revision == revision {
            return Some(newest);
        }
        self.recorder.recent.read().feed.digests_at(revision)
    }

    fn newest(&self) -> Newest {
        // The applied index is set whenever there are events.
        self.replica
            .look(|view| Newest { revision: view.revision(), index: view.applied_index().unwrap_or(0) })
    }

    fn plan(&self, from: Revision, newest: Newest, max_bytes: usize) -> Plan {
        let first_index = self.log.first_index();
        let recent = self.recorder.recent.read();
        if let Some(entries) = recent.feed.read(from, newest.revision, max_bytes) {
            return Plan::Memory(entries);
        }
        match recent.checkpoints.before(from) {
            Some(start) if start.index >= first_index => Plan::Log(start),
            _ => Plan::Compacted,
        }
    }

    async fn read_log(
        &self,
        start: Checkpoint,
        from: Revision,
        newest: Newest,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, HistoryError> {
        let found = match Fold::new(start).read(self.log.as_ref(), from, newest.index, max_bytes).await {
            Ok(found) => found,
            Err(error) => return Err(self.source_error(error)),
        };
        match found.first() {
            Some(first) if fold::first_revision(first).is_some_and(|first| first <= from) => Ok(found),
            _ => Err(HistoryError::Fault(format!(
                "revision {from} is not at the position recorded in the checkpoints"
            ))),
        }
    }

    fn compacted(&self) -> HistoryError {
        HistoryError::Compacted { oldest: self.oldest_revision() }
    }
}

/// The digests of a state.
pub fn digests_of(state: &sandkeeper_statemachine::State) -> Digests {
    Digests { revision: state.revision(), history: state.history_digest(), state: state.state_digest() }
}

#[cfg(test)]
mod tests;
