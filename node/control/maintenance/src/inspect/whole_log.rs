//! The state after every entry in a data directory, committed or not. `cluster recover` starts from it.

use std::path::Path;

use openraft::storage::RaftLogStorage as _;
use sandkeeper_control_consensus::history::checkpoints::{Checkpoint, Checkpoints};
use sandkeeper_control_consensus::raft::snapshots;
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_log::raft_types::LogEntry;
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use tokio_util::sync::CancellationToken;

use super::copy::Copy;
use super::fold::{Folded, READ_BYTES};
use super::{InspectError, InspectedLog, error, examine, has_logged};

/// The newest snapshot with the whole log applied to it.
pub(crate) struct WholeLog {
    folded: Folded,
    /// Where the log holds which revision.
    pub(crate) checkpoints: Checkpoints,
    pub(crate) bounds: InspectedLog,
    /// False if the node stopped while it installed a snapshot from the leader. Its log is then obsolete.
    pub(crate) has_history: bool,
}

impl WholeLog {
    /// Reads `data_dir`, which the caller has locked. Blocks in places, so it needs a runtime of its own.
    pub(crate) async fn read(data_dir: &Path, cancel: &CancellationToken) -> Result<Self, InspectError> {
        let copy = Copy::begin(data_dir)?;
        let read = async {
            let (folded, checkpoints) = newest_snapshot(&copy)?;
            let log = copy.log(folded.applied.and_then(|id| id.index().checked_sub(1)), cancel)?;
            let mut log = LogStore::open(&log, LogOptions::default())?;
            let whole = Self::fold(&mut log, folded, checkpoints, cancel).await;
            // Only the copy is closed, so a failure does not matter.
            let _ = log.shutdown().await;
            whole
        };
        read.await.map_err(|error| copy.in_place(error))
    }

    async fn fold(
        log: &mut LogStore,
        folded: Folded,
        checkpoints: Checkpoints,
        cancel: &CancellationToken,
    ) -> Result<Self, InspectError> {
        let reader = log.reader();
        let snapshot = folded.applied.map(Into::into);
        let mut bounds = examine(log, &reader, snapshot).await?;
        let from = folded.next_index();
        let end = reader.first_index();
        if from < end {
            return Err(InspectError::Gap { from, end, problems: Vec::new() });
        }
        let is_logged = match snapshot {
            Some(id) => has_logged(&reader, id).await?,
            None => false,
        };
        let mut checkpoints = if is_logged { checkpoints } else { Checkpoints::default() };
        if is_logged {
            checkpoints.extend_back(reader.history_start().and_then(Checkpoint::from_start).as_slice());
        }
        // The log continues the snapshot if it has the snapshot's last entry, or begins right after it.
        let has_history = is_logged || from == end;
        if !has_history {
            bounds.not_known_committed = 0;
        }
        let mut whole = Self { folded, checkpoints, bounds, has_history };
        whole.checkpoints.keep(whole.position());
        let last = log.get_log_state().await.map_err(|error| error::log_state(&error))?.last_log_id;
        while has_history && last.is_some_and(|last| whole.folded.next_index() <= last.index()) {
            if cancel.is_cancelled() {
                return Err(InspectError::Cancelled);
            }
            let next = whole.folded.next_index();
            let revision = whole.folded.state.revision();
            let entries = reader.entries_from(next, READ_BYTES).await;
            let entries = entries.map_err(|error| error::log(error, Some(revision)))?;
            if entries.is_empty() {
                return Err(InspectError::Failed(format!("the log ends before entry {next}")));
            }
            entries.iter().try_for_each(|entry| whole.apply(entry))?;
        }
        Ok(whole)
    }

    /// Applies the next entry.
    pub(crate) fn apply(&mut self, entry: &LogEntry) -> Result<(), InspectError> {
        self.checkpoints.pass(self.position());
        self.folded.apply(entry, None)
    }

    /// The state, the last entry and the membership.
    pub(crate) fn view(&self) -> View {
        let Folded { state, applied, membership, .. } = &self.folded;
        View { state: state.clone(), applied: *applied, membership: membership.clone() }
    }

    fn position(&self) -> Checkpoint {
        let state = &self.folded.state;
        Checkpoint {
            index: self.folded.next_index(),
            revision: state.revision(),
            digest: state.history_digest(),
        }
    }
}

/// The state and the checkpoints of the newest snapshot, or the empty state.
fn newest_snapshot(copy: &Copy) -> Result<(Folded, Checkpoints), InspectError> {
    let store = copy.snapshots()?;
    let Some(id) = store.list()?.first().copied() else {
        return Ok((Folded::empty(), Checkpoints::default()));
    };
    let loaded = snapshots::read(&store.open_snapshot(id)?)
        .map_err(|error| InspectError::Failed(error.to_string()))?;
    let checkpoints = Checkpoints::restore(loaded.header.checkpoints.clone())
        .map_err(|at| InspectError::Failed(format!("the snapshot's checkpoint {at:?} is out of order")))?;
    Ok((Folded::from_snapshot(loaded), checkpoints))
}
