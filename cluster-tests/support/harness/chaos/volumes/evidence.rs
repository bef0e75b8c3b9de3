//! Everything that is known about the data of volumes.

use std::collections::HashMap;

use super::model::Model;
use super::notes::Notes;
use super::write_log::{Position, Run, Runs};

/// The input of the invariants about data. A check that needs more is left for later.
pub struct Evidence<'a> {
    /// What the history says.
    pub model: &'a Model,
    /// What the sandboxes logged.
    pub runs: &'a Runs,
    /// The last record of each restored checkpoint.
    pub contents: &'a HashMap<String, Position>,
    /// What clients and faults reported.
    pub notes: &'a Notes,
}

impl Evidence<'_> {
    /// The last record of a checkpoint, if it was restored. Without a checkpoint, a volume is empty.
    pub fn content(&self, checkpoint: Option<&String>) -> Option<Position> {
        checkpoint.map_or_else(|| Some(Position::default()), |name| self.contents.get(name).cloned())
    }

    /// Whether a run failed after its agent's disk had filled, and had started before there was space again.
    pub fn failed_on_full_disk(&self, run: &Run) -> bool {
        let Some((failed, _)) = run.error else { return false };
        let mut disks = self.notes.full_disks.iter();
        disks.any(|disk| {
            self.model.ran_on(run, &disk.agent) && disk.from <= failed && run.started <= disk.until
        })
    }

    /// A run that failed on a full disk before its first record may have been unable to read.
    pub fn could_read(&self, run: &Run) -> bool {
        !(run.wrote.is_empty() && self.failed_on_full_disk(run))
    }

    /// The runs of an attachment that saw the volume's data, oldest first.
    pub fn readers(&self, writer: &str) -> Vec<&Run> {
        let mut runs = self.runs.of(writer);
        runs.retain(|run| self.could_read(run));
        runs
    }
}
