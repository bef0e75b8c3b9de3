//! Folding log entries into a view of the state.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use openraft::EntryPayload;
use sandkeeper_control_log::raft_types::{Applied, EntryData, LogEntry, LogId, StoredMembership};
use sandkeeper_statemachine::{Applied as CoreApplied, State};

#[cfg(debug_assertions)]
use super::corruption::Corruption;
use crate::history::checkpoints::Checkpoint;
use crate::history::{AppliedEntry, Recorder};
use crate::raft::snapshots::SnapshotState;
use crate::replica::View;

/// What is recorded while entries are folded.
pub(in crate::raft) struct Folding {
    /// Where in the log a revision is, and the newest entries.
    pub(in crate::raft) recorder: Recorder,
    /// How much log there is since the last snapshot.
    pub(in crate::raft) snapshots: SnapshotState,
    #[cfg(debug_assertions)]
    corruption: Corruption,
}

/// The effect of one log entry.
pub(in crate::raft) struct Folded {
    /// The result that the entry's proposer receives.
    pub(in crate::raft) result: Applied,
    /// The entry, if it is part of the history.
    pub(in crate::raft) history: Option<AppliedEntry>,
}

impl Folding {
    /// # Errors
    /// In debug builds, if the environment's corruption setting is invalid.
    pub(in crate::raft) fn new(recorder: Recorder, snapshots: SnapshotState) -> io::Result<Self> {
        Ok(Self {
            recorder,
            snapshots,
            #[cfg(debug_assertions)]
            corruption: Corruption::from_environment()?,
        })
    }

    /// Applies an entry.
    pub(in crate::raft) fn fold(&mut self, view: &mut View, entry: LogEntry) -> io::Result<Folded> {
        let LogEntry { log_id, payload } = entry;
        self.recorder.pass(position_before(log_id.index(), &view.state));
        let folded = match payload {
            EntryPayload::Blank => Folded { result: Applied::Internal, history: None },
            EntryPayload::Membership(membership) => {
                view.membership = StoredMembership::new(Some(log_id), membership);
                Folded { result: Applied::Internal, history: None }
            }
            EntryPayload::Normal(data) => self.fold_data(&mut view.state, log_id, &data)?,
        };
        view.applied = Some(log_id);
        Ok(folded)
    }

    fn fold_data(&mut self, state: &mut State, log_id: LogId, data: &EntryData) -> io::Result<Folded> {
        let corrupt = |what: &str| {
            let text =
                format!("cannot apply log entry {} (term {}): {what}", log_id.index(), term_of(log_id));
            io::Error::new(io::ErrorKind::InvalidData, text)
        };
        self.snapshots.count(data.bytes().len());
        let entry = data.entry().map_err(|error| corrupt(&error.to_string()))?;
        // A panic would end openraft's task for the state machine, and leave the rest of the node up.
        let applied = catch_unwind(AssertUnwindSafe(|| state.apply(&entry, term_of(log_id))))
            .map_err(|panic| corrupt(panic_text(panic.as_ref())))?;
        #[cfg(debug_assertions)]
        self.corruption.strike(state);
        let revision = state.revision();
        match applied {
            CoreApplied::Skipped => Ok(Folded { result: Applied::Skipped { revision }, history: None }),
            CoreApplied::Done { .. } => {
                let term = term_of(log_id);
                let index = log_id.index();
                let history = (!entry.events.is_empty()).then(|| AppliedEntry::new(term, index, entry));
                Ok(Folded { result: Applied::Done { revision }, history })
            }
        }
    }
}

/// Decodes the entry in advance if possible, so that folding need not.
pub(in crate::raft) fn decoded(entry: LogEntry) -> LogEntry {
    match entry.payload {
        EntryPayload::Normal(data) => {
            LogEntry { payload: EntryPayload::Normal(data.into_decoded()), ..entry }
        }
        _ => entry,
    }
}

fn term_of(log_id: LogId) -> u64 {
    log_id.committed_leader_id().term
}

pub(in crate::raft) fn position_before(index: u64, state: &State) -> Checkpoint {
    Checkpoint { index, revision: state.revision(), digest: state.history_digest() }
}

pub(in crate::raft) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it panicked")
}
