//! What this node knows of itself and its cluster.

use std::time::Duration;

use openraft::{Instant as _, ServerState};
use sandkeeper_control_log::raft_types::{LogId, Member, NodeId};
use sandkeeper_statemachine::Revision;
use tokio::time::Instant;

use super::membership::MAX_LAG;
use super::{MemberHealth, RaftNode};
use crate::history::{Digests, digests_of};
use crate::raft::history::Fetching;
use crate::raft::leadership::metrics;

/// A node's role in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives the log, has no vote.
    Learner,
    /// Follows the leader.
    Follower,
    /// Stands for election.
    Candidate,
    /// Leads.
    Leader,
    /// Has stopped.
    Stopped,
}

/// One member, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its node id.
    pub node_id: NodeId,
    /// Its name and addresses.
    pub member: Member,
    /// Whether it has a vote.
    pub voter: bool,
    /// Whether it is a learner that is to stay one.
    pub non_voter: bool,
    /// The round trip from this node, if the member is another one and responds.
    pub round_trip: Option<Duration>,
    /// The last log index that it is known to have; only the leader knows.
    pub matched_index: Option<u64>,
    /// How long ago it last responded to the leader; only the leader knows.
    pub last_heard: Option<Duration>,
    /// Its condition. `None` until this node has probed it.
    pub health: Option<MemberHealth>,
    /// How many committed entries it has not applied, if that is known.
    pub lag: Option<u64>,
}

/// The status of this node and its cluster.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// This node.
    pub node_id: NodeId,
    /// Its name and addresses.
    pub member: Member,
    /// The cluster, once it is known.
    pub cluster_id: Option<String>,
    /// Its role.
    pub role: Role,
    /// The Raft term.
    pub term: u64,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The last entry of its log.
    pub last_log_index: Option<u64>,
    /// The last entry that it has applied.
    pub applied: Option<LogId>,
    /// The last entry that its newest snapshot contains.
    pub snapshot: Option<LogId>,
    /// The last entry that is purged from its log.
    pub purged: Option<LogId>,
    /// Revision and digests of its state.
    pub digests: Digests,
    /// The oldest revision that its history reaches back to.
    pub oldest_revision: Revision,
    /// The progress of fetching older history.
    pub fetching: Fetching,
    /// How long ago a majority last responded; only the leader knows.
    pub quorum_heard: Option<Duration>,
    /// All members, ordered by id. Removed nodes are excluded.
    pub members: Vec<MemberStatus>,
    /// Whether this node was removed from the cluster.
    pub removed: bool,
}

impl RaftNode {
    /// The index of the last applied entry, or 0.
    pub(in crate::raft) fn applied_index(&self) -> u64 {
        self.replica().look(|view| view.applied.map_or(0, |id| id.index()))
    }

    /// The current status.
    pub fn status(&self) -> NodeStatus {
        let metrics = metrics(&self.inner.raft);
        let view = self.replica().view();
        let removed = self.is_removed();
        let membership = &metrics.membership_config;
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let heard = |id: &NodeId| Some(metrics.heartbeat.as_ref()?.get(id)?.as_ref()?.elapsed());
        let matched = |id: &NodeId| Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index());
        let members = membership.nodes().map(|(id, member)| {
            let measured = self.inner.delays.measured(*id);
            let stays_learner = if *id == metrics.id { self.local().non_voter } else { measured.non_voter };
            let (health, lag) = if *id == metrics.id {
                // The others' reports are up to a second old, so a node that is behind them has a real lag.
                let lag =
                    self.inner.delays.highest_applied().unwrap_or(0).saturating_sub(self.applied_index());
                (Some(if lag > MAX_LAG { MemberHealth::Lagging } else { MemberHealth::Up }), Some(lag))
            } else {
                (measured.probes.health(Instant::now()), measured.probes.lag())
            };
            MemberStatus {
                health,
                lag,
                node_id: *id,
                member: member.clone(),
                voter: voters.contains(id),
                non_voter: stays_learner && !voters.contains(id),
                round_trip: measured.round_trip(),
                matched_index: matched(id),
                last_heard: heard(id),
            }
        });
        NodeStatus {
            node_id: metrics.id,
            member: self.inner.local.member.clone(),
            cluster_id: self.inner.local.cluster_id().map(str::to_owned),
            role: match metrics.state {
                ServerState::Learner => Role::Learner,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Leader => Role::Leader,
                ServerState::Shutdown => Role::Stopped,
            },
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log_index: metrics.last_log_index,
            applied: view.applied,
            snapshot: metrics.snapshot,
            purged: metrics.purged,
            digests: digests_of(&view.state),
            oldest_revision: self.history().oldest_revision(),
            fetching: self.inner.progress.now(),
            quorum_heard: metrics.last_quorum_acked.map(|at| at.elapsed()),
            members: members.filter(|member| !removed || member.node_id != metrics.id).collect(),
            removed,
        }
    }
}
