//! Rate-limits reports about diverged peers, which would otherwise be logged twice a second.

use std::collections::BTreeMap;
use std::time::Duration;

use sandkeeper_control_log::raft_types::NodeId;
use sandkeeper_statemachine::Revision;
use tokio::time::Instant;

/// The interval at which a lasting digest mismatch is logged again.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// What was reported about each peer. Bounded by the number of nodes that were ever voters while this process runs.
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
    /// Records a mismatch at this revision. Returns whether it is another revision than last time.
    pub(super) fn note_revision(&mut self, peer: NodeId, revision: Revision) -> bool {
        let known = self.peers.entry(peer).or_default();
        std::mem::replace(&mut known.revision, revision) != revision
    }

    /// Whether the mismatch should be logged now. If so, records it as logged.
    pub(super) fn claim_log_line(&mut self, peer: NodeId, now: Instant) -> bool {
        let known = self.peers.entry(peer).or_default();
        let due = known.logged_at.is_none_or(|logged_at| now.duration_since(logged_at) >= LOG_INTERVAL);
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
        assert!(complaints.note_revision(1, 7));
        assert!(!complaints.note_revision(1, 7));
        assert!(complaints.note_revision(2, 7));
        assert!(complaints.note_revision(1, 8));
    }

    #[test]
    fn a_mismatch_is_logged_at_once_and_then_periodically() {
        let mut complaints = Complaints::default();
        let start = Instant::now();
        assert!(complaints.claim_log_line(1, start));
        assert!(!complaints.claim_log_line(1, start + LOG_INTERVAL / 2));
        assert!(complaints.claim_log_line(2, start + LOG_INTERVAL / 2));
        assert!(complaints.claim_log_line(1, start + LOG_INTERVAL));
        assert!(!complaints.claim_log_line(1, start + LOG_INTERVAL + LOG_INTERVAL / 2));
    }
}
