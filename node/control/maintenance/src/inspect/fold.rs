//! Replays the committed log like the state machine, up to a given revision.

use std::panic::{AssertUnwindSafe, catch_unwind};

use openraft::EntryPayload;
use sandkeeper_control_consensus::raft::snapshots::LoadedSnapshot;
use sandkeeper_control_log::raft_types::{LogEntry, LogId, StoredMembership};
use sandkeeper_control_log::storage::log::LogReader;
use sandkeeper_statemachine::{Entry, Revision, State};
use tokio::task::yield_now;
use tokio_util::sync::CancellationToken;

use super::{InspectError, error};

/// The bytes of log read at a time. Corruption hides at most this many bytes before it.
pub(super) const READ_BYTES: usize = 256 * 1024;

/// A state and its log position.
pub(super) struct Folded {
    pub state: State,
    /// The last entry that it contains, whole or in part.
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
    /// Whether that entry is fully applied. A revision may lie within an entry.
    pub whole: bool,
}

impl Folded {
    /// The state before the first entry.
    pub(super) fn empty() -> Self {
        Self { state: State::new(), applied: None, membership: StoredMembership::default(), whole: true }
    }

    pub(super) fn from_snapshot(LoadedSnapshot { header, state }: LoadedSnapshot) -> Self {
        Self { state, applied: header.meta.last_log_id, membership: header.meta.last_membership, whole: true }
    }

    /// The index of the entry that comes next.
    pub(super) fn next_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index() + 1)
    }

    /// Applies the next entry, or its events up to `at`.
    pub(super) fn apply(&mut self, log_entry: &LogEntry, at: Option<Revision>) -> Result<(), InspectError> {
        let id = log_entry.log_id;
        let reached = self.state.revision();
        let index = id.index();
        let term = id.committed_leader_id().term;
        let corrupt = |what: String| InspectError::Entry { index, term, what, reached };
        match &log_entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(id), membership.clone());
            }
            EntryPayload::Normal(data) => {
                let entry = data.entry().map_err(|error| corrupt(error.to_string()))?;
                let part =
                    at.filter(|_| entry.decided_term == term).and_then(|at| beginning(&entry, reached, at));
                self.whole = part.is_none();
                let entry = part.as_ref().unwrap_or(&entry);
                let state = &mut self.state;
                // `apply` panics on an impossible event. Here that only means that the history cannot be shown.
                catch_unwind(AssertUnwindSafe(|| state.apply(entry, term)))
                    .map_err(|panic| corrupt(error::panic_message(&*panic)))?;
            }
        }
        self.applied = Some(id);
        Ok(())
    }
}

/// The prefix of an entry that leads from `reached` to `at`; `None` if the entry does not go beyond `at`. The state
/// treats it like a whole entry, but the history digest is defined only for whole entries.
fn beginning(entry: &Entry, reached: Revision, at: Revision) -> Option<Entry> {
    let count = usize::try_from(at.checked_sub(reached)?).ok()?;
    let goes_beyond = entry.base_revision == reached && count < entry.events.len();
    goes_beyond.then(|| Entry::new(reached, entry.decided_term, entry.time, entry.events[..count].to_vec()))
}

/// Folds the entries after `folded` up to log index `committed`, or until the state is at revision `at`.
pub(super) async fn fold(
    log: &LogReader,
    mut folded: Folded,
    committed: Option<u64>,
    at: Option<Revision>,
    cancel: &CancellationToken,
) -> Result<Folded, InspectError> {
    let Some(committed) = committed else { return Ok(folded) };
    let reached = |state: &State| at.is_some_and(|at| state.revision() >= at);
    while folded.next_index() <= committed && !reached(&folded.state) {
        if cancel.is_cancelled() {
            return Err(InspectError::Cancelled);
        }
        let revision = folded.state.revision();
        let entries = log.entries_from(folded.next_index(), READ_BYTES).await;
        let entries = entries.map_err(|error| error::log(error, Some(revision)))?;
        if entries.is_empty() {
            let what = format!("the log ends before entry {}", folded.next_index());
            return Err(InspectError::Failed(what));
        }
        for entry in &entries {
            if entry.log_id.index() > committed || reached(&folded.state) {
                break;
            }
            folded.apply(entry, at)?;
        }
        yield_now().await;
    }
    Ok(folded)
}
