//! What a copy descends from. A copy that does not descend from its volume's head must never replace it.

use sandkeeper_proto::v1::VolumeAssignment;
use serde::{Deserialize, Serialize};

/// The most uploads from one head that are remembered. There are several only if the agent restarts or the plan changes
/// before one is recorded.
const MAX_UPLOADS: usize = 16;

/// The checkpoints whose data a copy has, or has overwritten. It is a part of the copy's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    /// The digest of the newest head that the copy is known to descend from. Empty if the volume had none.
    head: String,
    /// The time of that head.
    time: i64,
    /// The sequence number of the checkpoint after it.
    next_sequence: u64,
    /// The digests of the checkpoints that were uploaded from the copy since. Each is stored before it is offered.
    uploads: Vec<String>,
}

impl Lineage {
    /// The lineage of a copy that descends from the assignment's head.
    pub(crate) fn at(assignment: &VolumeAssignment) -> Self {
        let (head, time) = assignment.head.as_ref().map_or_default(|head| (head.digest.clone(), head.time));
        Self { head, time, next_sequence: assignment.next_sequence, uploads: Vec::new() }
    }

    /// Whether this is the lineage of the assignment's head, apart from uploads.
    pub(crate) fn is_at(&self, assignment: &VolumeAssignment) -> bool {
        self.head == assignment.head.as_ref().map_or("", |head| &head.digest)
    }

    /// Whether the copy descends from the assignment's head.
    pub(crate) fn includes_head(&self, assignment: &VolumeAssignment) -> bool {
        let Some(head) = &assignment.head else { return true };
        // The cluster has gone back to an ancestor, as it does in a restore.
        let is_ancestor = assignment.next_sequence < self.next_sequence && head.time <= self.time;
        self.is_at(assignment) || self.uploads.contains(&head.digest) || is_ancestor
    }

    /// The time of the newest head that the copy descends from.
    pub(crate) fn time(&self) -> i64 {
        self.time
    }

    pub(crate) fn add_upload(&mut self, digest: String) {
        if self.uploads.len() == MAX_UPLOADS {
            self.uploads.remove(0);
        }
        self.uploads.push(digest);
    }
}
