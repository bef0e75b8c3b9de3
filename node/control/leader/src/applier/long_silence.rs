//! Finds the agents that were already silent before this node became the leader.
//!
//! Without this, frequent elections would keep a dead agent READY. It concerns only the status LOST, which starts no second
//! generation. Leases count from the election ([`super::silence`]).

use std::time::Duration;

use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_consensus::raft::silence::{MAX_AGENTS, SilenceReader};
use sandkeeper_proto::internal::Silence;
use sandkeeper_statemachine::{AgentId, AgentStatus, Incarnation, State};

use crate::sessions::Sessions;

/// The READY agents that this node has not heard for `lost_after`, up to the limit of one survey.
pub(super) fn suspects(
    state: &State,
    sessions: &Sessions,
    lost_after: Duration,
) -> Vec<(AgentId, Incarnation)> {
    let ready = state.agents().filter(|agent| agent.status == AgentStatus::Ready).map(|agent| &agent.spec);
    let silent = ready.filter(|spec| is_long(sessions.silence(&spec.agent_id), lost_after));
    silent.take(MAX_AGENTS).map(|spec| (spec.agent_id.clone(), spec.incarnation)).collect()
}

/// The suspects that the other nodes have not heard either.
pub(super) async fn confirmed(
    raft: &RaftNode,
    suspects: Vec<(AgentId, Incarnation)>,
    lost_after: Duration,
) -> Vec<(AgentId, Incarnation)> {
    if suspects.is_empty() {
        return suspects;
    }
    let voters = raft.voters().len();
    let responses = raft.survey_silence(suspects.iter().map(|(agent, _)| agent)).await;
    let is_confirmed = |index: usize| {
        let others = responses.iter().filter_map(|response| response.get(index).copied());
        is_silent_everywhere(others, voters, lost_after)
    };
    suspects.into_iter().enumerate().filter(|(index, _)| is_confirmed(*index)).map(|(_, it)| it).collect()
}

/// Whether no other voter has heard the agent, and a majority has been listening. This node counts as one of them.
fn is_silent_everywhere(others: impl Iterator<Item = Silence>, voters: usize, lost_after: Duration) -> bool {
    let mut witnesses = 1;
    for silence in others {
        if is_long(silence, lost_after) {
            witnesses += 1;
        } else if silence.heard {
            return false;
        }
    }
    2 * witnesses > voters
}

fn is_long(silence: Silence, lost_after: Duration) -> bool {
    Duration::from_millis(silence.millis) >= lost_after
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_must_have_listened_and_nobody_heard() {
        let silent = Silence { millis: 10_000, heard: false };
        let heard = Silence { millis: 9_999, heard: true };
        let restarted = Silence { millis: 500, heard: false };
        let table: [(&[Silence], usize, bool); 7] = [
            (&[], 1, true),
            (&[], 3, false),
            (&[silent], 3, true),
            (&[silent, restarted], 3, true),
            (&[restarted, restarted], 3, false),
            (&[silent, heard], 3, false),
            (&[silent, restarted], 5, false),
        ];
        for (others, voters, expected) in table {
            let found = is_silent_everywhere(others.iter().copied(), voters, Duration::from_secs(10));
            assert_eq!(found, expected, "{others:?} of {voters}");
        }
    }
}
