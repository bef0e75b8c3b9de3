//! What the type config promises.

use openraft::alias::LeaderIdOf;
use openraft::vote::RaftLeaderId;
use sandkeeper_control_log::raft_types::{LogId, TypeConfig, Vote};

/// `decided_term` identifies a decider only if each term has one leader. Votes for different nodes in one term must
/// therefore be unordered, and a log id must consist of only the term and the index.
#[test]
fn a_term_has_one_leader() {
    let leader = |term, node| LeaderIdOf::<TypeConfig>::new(term, node);
    assert_eq!(leader(5, 1).partial_cmp(&leader(5, 2)), None);
    assert!(leader(5, 9) < leader(6, 1));
    assert_eq!(Vote::new(5, 1).partial_cmp(&Vote::new(5, 2)), None);
    assert_eq!(leader(5, 1).to_committed(), leader(5, 2).to_committed());
    assert_eq!(LogId::new(leader(5, 1).to_committed(), 3), LogId::new(5.into(), 3));
}
