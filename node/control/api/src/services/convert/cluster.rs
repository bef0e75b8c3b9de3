//! Control nodes.

use std::collections::BTreeMap;

use sandkeeper_control_consensus::history::Digests;
use sandkeeper_control_consensus::raft::digests::NoDigests;
use sandkeeper_control_consensus::raft::node::{MemberHealth, MemberStatus, NodeStatus, Role};
use sandkeeper_control_log::raft_types::NodeId;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::Restored;

/// Encodes a member. `skews` has how far each clock is ahead, as known to this node.
pub(crate) fn member(
    member: &MemberStatus,
    status: &NodeStatus,
    skews: &BTreeMap<NodeId, f64>,
) -> v1::Member {
    let role = if member.voter { v1::MemberRole::Voter } else { v1::MemberRole::Learner };
    let (health, down_for) = match member.health {
        Some(MemberHealth::Up) => (v1::MemberHealth::Up, None),
        Some(MemberHealth::Lagging) => (v1::MemberHealth::Lagging, None),
        Some(MemberHealth::Down(time)) => (v1::MemberHealth::Down, Some(time)),
        _ => (v1::MemberHealth::Unspecified, None),
    };
    v1::Member {
        node_id: member.node_id.to_string(),
        name: member.member.name.clone(),
        peer_address: member.member.peer_address.clone(),
        api_address: member.member.api_address.clone(),
        role: role.into(),
        leader: status.leader == Some(member.node_id),
        clock_skew_seconds: skews.get(&member.node_id).copied(),
        round_trip_seconds: None,
        non_voter: member.non_voter,
        health: health.into(),
        lag_entries: member.lag,
        down_seconds: down_for.map(|time| time.as_secs_f64()),
    }
}

/// Encodes a member's digests, or the error that prevented reading them.
pub(crate) fn digests(name: String, found: Result<Digests, NoDigests>) -> v1::verify_response::Node {
    match found {
        Ok(digests) => v1::verify_response::Node {
            name,
            revision: digests.revision,
            history_digest: digests.history.to_string(),
            state_digest: digests.state.to_string(),
            error: String::new(),
        },
        Err(error) => v1::verify_response::Node { name, error: error.to_string(), ..Default::default() },
    }
}

/// Encodes the origin of a restored cluster.
pub(crate) fn restored(restored: Restored, inherited_checkpoints: u64, inherited_blobs: u64) -> v1::Restore {
    v1::Restore {
        from_cluster_id: restored.from.to_string(),
        revision: restored.revision,
        time: restored.time.0,
        confirmed: restored.confirmed,
        inherited_checkpoints,
        inherited_blobs,
    }
}

/// The name of a node's state.
pub(crate) fn state_name(status: &NodeStatus, stopping: bool) -> &'static str {
    match status.role {
        _ if stopping => "stopping",
        Role::Stopped => "stopping",
        _ if status.removed => "removed",
        // The node has not received a membership yet.
        Role::Learner if status.members.is_empty() => "starting",
        Role::Learner => "learner",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader if status.leader.is_none() => "no-quorum",
        Role::Leader => "leader",
    }
}
