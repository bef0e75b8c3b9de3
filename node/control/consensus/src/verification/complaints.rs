//! Rate-limits reports about diverged peers, which would otherwise be logged twice a second.

use std::collections::BTreeMap;
use std::time::Duration;

use sandkeeper_control_log::raft_types::NodeId;
use sandkeeper_statemachine::Revision;
use tokio::time::Instant;

/// The interval at which a lasting digest mismatch is logged again.
const REMINDER: Duration = Duration::from_mins(1);

/// See the module. Bounded by the number of nodes that were ever voters while this process runs.
#[derive(Default)]
pub(super) struct Complaints {
    peers: BTreeMap<NodeId, Peer>,
}

#[derive(Default)]
struct Peer {
    revision: Revision,
    logged_at: Option<Instant>,
}

impl Complaints {
    /// Whether this revision was not counted for this peer before.
    pub(super) fn is_new(&mut self, peer: NodeId, revision: Revision) -> bool {
        let known = self.peers.entry(peer).or_default();
        std::mem::replace(&mut known.revision, revision) != revision
    }

    /// Whether the mismatch should be logged now. If so, records it as logged.
    pub(super) fn is_due(&mut self, peer: NodeId, now: Instant) -> bool {
        let known = self.peers.entry(peer).or_default();
        let due = known.logged_at.is_none_or(|logged_at| now.duration_since(logged_at) >= REMINDER);
        if due {
            known.logged_at = Some(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_counts_once_for_each_peer() {
        let mut complaints = Complaints::default();
        assert!(complaints.is_new(1, 7));
        assert!(!complaints.is_new(1, 7));
        assert!(complaints.is_new(2, 7));
        assert!(complaints.is_new(1, 8));
    }

    #[test]
    fn a_mismatch_is_logged_at_once_and_then_periodically() {
        let mut complaints = Complaints::default();
        let start = Instant::now();
        assert!(complaints.is_due(1, start));
        assert!(!complaints.is_due(1, start + REMINDER / 2));
        assert!(complaints.is_due(2, start + REMINDER / 2));
        assert!(complaints.is_due(1, start + REMINDER));
        assert!(!complaints.is_due(1, start + REMINDER + REMINDER / 2));
    }
}
