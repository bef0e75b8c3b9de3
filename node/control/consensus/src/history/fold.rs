//! Finds events in the log. Follows the state machine's compare-and-append rule, but reads only entry headers and
//! decodes only the requested entries.

use futures::future::BoxFuture;
use openraft::EntryPayload;
use sandkeeper_control_log::raft_types::LogEntry;
use sandkeeper_control_log::storage::describe;
use sandkeeper_control_log::storage::log::{HistoryError, LogReader};
use sandkeeper_statemachine::{Entry, Revision};
use tokio::task::yield_now;

use super::checkpoints::Checkpoint;
use super::feed::AppliedEntry;

/// How much of the log is read at a time, bytes.
const READ_BYTES: usize = 1024 * 1024;

/// Where log entries are read from.
pub trait LogSource: Send + Sync + 'static {
    /// The entries from `index` on, about `max_bytes` of them, at least one if it is there; empty at the end.
    ///
    /// # Errors
    /// [`SourceError::Purged`] if `index` is no longer kept.
    fn entries_from(&self, index: u64, max_bytes: usize)
    -> BoxFuture<'_, Result<Vec<LogEntry>, SourceError>>;

    /// The index of the first entry that is kept (or would be the next, if none is).
    fn first_index(&self) -> u64;
}

/// Why log entries could not be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// They are purged.
    #[error("the log starts at a later entry")]
    Purged,
    /// The disk failed, or its data is corrupt.
    #[error("{0}")]
    Fault(String),
}

impl LogSource for LogReader {
    fn entries_from(
        &self,
        index: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<LogEntry>, SourceError>> {
        Box::pin(async move {
            LogReader::entries_from(self, index, max_bytes).await.map_err(|error| match error {
                HistoryError::Purged { .. } => SourceError::Purged,
                HistoryError::Fault(fault) => SourceError::Fault(describe(&fault)),
            })
        })
    }

    fn first_index(&self) -> u64 {
        LogReader::first_index(self)
    }
}

/// Folds the log from a checkpoint on.
pub struct Fold {
    next_index: u64,
    revision: Revision,
}

impl Fold {
    /// Begins at a checkpoint.
    pub fn new(start: Checkpoint) -> Self {
        Self { next_index: start.index, revision: start.revision }
    }

    /// Reads the effective log entries without decoding them, starting with the one that holds event `from`. Stops at
    /// `last_index`, the last applied entry, or at `max_bytes`, but returns at least one.
    ///
    /// # Errors
    /// If the log ends early, has a gap, or holds an invalid entry.
    pub async fn read(
        mut self,
        source: &dyn LogSource,
        from: Revision,
        last_index: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, SourceError> {
        let mut found = Vec::new();
        let mut bytes = 0;
        while self.next_index <= last_index {
            let batch = source.entries_from(self.next_index, READ_BYTES).await?;
            if batch.is_empty() {
                let missing = format!("the log ends before entry {}, which was applied", self.next_index);
                return Err(SourceError::Fault(missing));
            }
            for entry in &batch {
                if entry.log_id.index() > last_index {
                    return Ok(found);
                }
                if !self.step(entry, from)? {
                    continue;
                }
                let size = encoded_bytes(entry);
                if bytes + size > max_bytes && !found.is_empty() {
                    return Ok(found);
                }
                bytes += size;
                found.push(entry.clone());
                if bytes >= max_bytes {
                    return Ok(found);
                }
            }
            // Nothing else yields while a batch is in memory.
            yield_now().await;
        }
        Ok(found)
    }

    /// Consumes the next log entry. Returns whether it took effect and reaches `from`.
    fn step(&mut self, log_entry: &LogEntry, from: Revision) -> Result<bool, SourceError> {
        let index = log_entry.log_id.index();
        if index != self.next_index {
            let gap = format!("the log has entry {index} where entry {} is expected", self.next_index);
            return Err(SourceError::Fault(gap));
        }
        self.next_index += 1;
        let Some(revision) = revision_after(log_entry, self.revision)? else { return Ok(false) };
        self.revision = revision;
        Ok(revision >= from)
    }
}

/// The revision of the first event of an effective entry.
pub fn first_revision(log_entry: &LogEntry) -> Option<Revision> {
    let EntryPayload::Normal(data) = &log_entry.payload else { return None };
    Entry::peek(data.bytes()).map(|head| head.base_revision + 1)
}

fn encoded_bytes(log_entry: &LogEntry) -> usize {
    if let EntryPayload::Normal(data) = &log_entry.payload { data.bytes().len() } else { 0 }
}

/// The revision after a log entry, if it changes a state at `revision`. As in `apply`, the entry must be based on that
/// revision, be decided in its own term, and have events.
///
/// # Errors
/// If this version cannot read the entry's format.
pub fn revision_after(log_entry: &LogEntry, revision: Revision) -> Result<Option<Revision>, SourceError> {
    let EntryPayload::Normal(data) = &log_entry.payload else { return Ok(None) };
    let Some(head) = Entry::peek(data.bytes()) else {
        let index = log_entry.log_id.index();
        return Err(SourceError::Fault(format!("this version cannot read log entry {index}")));
    };
    let term = log_entry.log_id.committed_leader_id().term;
    let counts = head.base_revision == revision && head.decided_term == term && head.events > 0;
    Ok(counts.then(|| revision + u64::from(head.events)))
}

/// Decodes an entry that is known to have taken effect.
///
/// # Errors
/// If it can't be decoded.
pub fn applied(log_entry: &LogEntry) -> Result<AppliedEntry, SourceError> {
    let index = log_entry.log_id.index();
    let term = log_entry.log_id.committed_leader_id().term;
    let fault = |what: &str| SourceError::Fault(format!("log entry {index}: {what}"));
    let EntryPayload::Normal(data) = &log_entry.payload else { return Err(fault("it has no events")) };
    let entry = data.entry().map_err(|error| fault(&error.to_string()))?;
    Ok(AppliedEntry::new(term, index, entry))
}
