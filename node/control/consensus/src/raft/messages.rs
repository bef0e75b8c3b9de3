//! The Raft messages whose released encoding differs from openraft's. Nodes of all releases exchange them during an upgrade.

use openraft::raft::{StreamAppendError, VoteRequest};
use sandkeeper_control_log::raft_types::{LogId, TypeConfig, Vote};
use serde::{Deserialize, Serialize};

/// The response to an append. It has no conflict hint, so a leader finds the end of a follower's log by bisection.
pub(super) type WireAppendResult = Result<Option<LogId>, StreamAppendError<TypeConfig>>;

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireVoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// A leader has asked the candidate to take over.
    pub(super) leadership_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }
}

impl WireVoteRequest {
    /// The request as seen by a voter whose vote is `own`.
    ///
    /// openraft needs to know which leader asked for a transfer. A transfer target campaigns in the term after its
    /// leader's, and a term has one leader. So it is the voter's leader exactly if their terms match.
    pub(super) fn received(self, own: Option<Vote>) -> VoteRequest<TypeConfig> {
        let previous_term = self.vote.leader_id.term.checked_sub(1);
        let asked = |own: &Vote| {
            self.leadership_transfer && own.committed && Some(own.leader_id.term) == previous_term
        };
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: own.filter(asked),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::codec::encode;

    fn request(leadership_transfer_from: Option<Vote>) -> WireVoteRequest {
        VoteRequest {
            vote: Vote::new(3, 9),
            last_log_id: Some(LogId::new(2.into(), 7)),
            leadership_transfer_from,
        }
        .into()
    }

    #[test]
    fn a_vote_request_has_the_released_encoding() {
        assert_eq!(encode(&request(None))[..], [3, 1, 9, 0, 1, 2, 7, 0]);
        assert_eq!(encode(&request(Some(Vote::new_committed(2, 5))))[..], [3, 1, 9, 0, 1, 2, 7, 1]);
    }

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_leader_that_asked_for_it() {
        let leader = Some(Vote::new_committed(2, 5));
        assert_eq!(request(leader).received(leader).leadership_transfer_from, leader);
        assert_eq!(request(None).received(leader).leadership_transfer_from, None);
        for other in [Vote::new_committed(1, 5), Vote::new_committed(3, 6), Vote::new(2, 6)] {
            assert_eq!(request(leader).received(Some(other)).leadership_transfer_from, None);
        }
    }
}
