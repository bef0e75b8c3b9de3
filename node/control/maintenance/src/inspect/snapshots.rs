//! The snapshots of a data directory, and the starting state for replay.

use sandkeeper_control_consensus::raft::snapshots::{self, SnapshotHeader};
use sandkeeper_control_log::storage::snapshot::{SnapshotFile, SnapshotId};
use sandkeeper_control_log::storage::{StorageError, describe};
use sandkeeper_statemachine::Revision;
use tokio_util::sync::CancellationToken;

use super::copy::{Copy, Paths};
use super::fold::Folded;
use super::{InspectError, InspectedSnapshot};

/// The snapshots found in a data directory.
pub(super) struct Snapshots {
    /// Newest first.
    pub found: Vec<InspectedSnapshot>,
    /// The files that can be opened, with their indexes in `found`.
    files: Vec<(usize, SnapshotFile)>,
    /// The problems found, with paths in the data directory.
    pub problems: Vec<String>,
    paths: Paths,
}

impl Snapshots {
    /// Reads the headers.
    pub(super) fn list(copy: &Copy) -> Result<Self, InspectError> {
        let store = copy.snapshots()?;
        let mut snapshots =
            Self { found: Vec::new(), files: Vec::new(), problems: Vec::new(), paths: copy.paths() };
        for (position, id) in store.list()?.into_iter().enumerate() {
            snapshots.found.push(InspectedSnapshot { id, revision: None, bytes: 0, problem: None });
            let file = match store.open_snapshot(id) {
                Ok(file) => file,
                Err(corrupt @ StorageError::CorruptFile { .. }) => {
                    snapshots.report(position, &describe(&corrupt));
                    continue;
                }
                Err(other) => return Err(other.into()),
            };
            snapshots.found[position].bytes = file.length();
            match SnapshotHeader::read(&file) {
                Ok(header) => {
                    snapshots.found[position].revision = Some(header.revision);
                    snapshots.files.push((position, file));
                }
                Err(error) => snapshots.report(position, &error.to_string()),
            }
        }
        Ok(snapshots)
    }

    fn report(&mut self, position: usize, problem: &str) {
        let problem = self.paths.in_place(problem);
        self.found[position].problem = Some(problem.clone());
        self.found[position].revision = None;
        self.problems.push(problem);
    }

    /// The state of the newest valid snapshot at or before a revision, or else the empty state.
    pub(super) fn newest_state(
        &mut self,
        at: Option<Revision>,
        cancel: &CancellationToken,
    ) -> Result<Folded, InspectError> {
        let due = |revision: Option<Revision>| revision.is_some_and(|found| at.is_none_or(|at| found <= at));
        for (position, file) in std::mem::take(&mut self.files) {
            if cancel.is_cancelled() {
                return Err(InspectError::Cancelled);
            }
            if !due(self.found[position].revision) {
                continue;
            }
            match snapshots::read(&file) {
                Ok(loaded) => return Ok(Folded::from_snapshot(loaded)),
                Err(error) => self.report(position, &error.to_string()),
            }
        }
        Ok(Folded::empty())
    }

    /// The newest snapshot that is not known to be corrupt.
    pub(super) fn newest(&self) -> Option<SnapshotId> {
        self.found.iter().find(|snapshot| snapshot.revision.is_some()).map(|snapshot| snapshot.id)
    }

    /// The index after the newest snapshot's last entry, even if that snapshot is unreadable.
    pub(super) fn end(&self) -> Option<u64> {
        self.found.first().map(|snapshot| snapshot.id.index + 1)
    }

    /// The oldest revision from which every revision can be shown, given the log's first index (`None` if it is empty).
    pub(super) fn oldest_with_log(&self, first_index: Option<u64>) -> Option<Revision> {
        // A node that was made from a backup has only a snapshot.
        if first_index == Some(0) || (first_index.is_none() && self.found.is_empty()) {
            return Some(0);
        }
        let first_index = first_index.unwrap_or(u64::MAX);
        let newest = self.newest();
        let leads_on = |id: SnapshotId| first_index <= id.index + 1 || Some(id) == newest;
        self.found
            .iter()
            .filter(|snapshot| leads_on(snapshot.id))
            .filter_map(|snapshot| snapshot.revision)
            .min()
    }

    /// The entries from `from` on, before `end`, are missing.
    pub(super) fn gap(&self, from: u64, end: u64) -> InspectError {
        InspectError::Gap { from, end, problems: self.problems.clone() }
    }
}
