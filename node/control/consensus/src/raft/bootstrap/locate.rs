//! Finds members that do not respond at their recorded addresses (decision 058).
//!
//! Recording a new address needs a leader, and electing one needs a majority that can reach each other. So each node looks for
//! missing members at its `--join` addresses and at those that nodes announce to it. It sends their messages to where it finds
//! them until the membership catches up.
//!
//! Safety does not depend on this: every message names its cluster and its recipient, and any other node rejects it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_control_log::raft_types::{Member, NodeId};
use sandkeeper_failpoints::{Mark, mark};
use tokio::time::sleep;

use super::{BootstrapError, ROUND_PAUSE, StatusLog};
use crate::raft::node::RaftNode;
use crate::raft::node::describe::expect_node;
use crate::raft::node::joining::report_copy;
use crate::raft::node::lookup::describe_all;

/// The pause between two checks of the other members.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The peer addresses that running nodes advertise, by node id. Several for one id mean that a data directory was copied.
type Claims = BTreeMap<NodeId, BTreeSet<String>>;

/// Keeps this node connected to the other members, wherever they move. Returns only if this node is a copy and must stop.
pub async fn locate_members(node: &RaftNode, join: &[String]) -> BootstrapError {
    let mut progress = StatusLog::default();
    loop {
        let members = node.members();
        node.peers().retain_moves(&members);
        match locate(node, &members, join).await {
            Ok(missing) if missing.is_empty() => progress = StatusLog::default(),
            Ok(missing) => progress.log(missing.join("; ")),
            Err(error) => return error,
        }
        // The membership is empty in the first moments after a start.
        sleep(if members.is_empty() { ROUND_PAUSE } else { CHECK_INTERVAL }).await;
    }
}

/// Returns a message for each member that was not found.
async fn locate(
    node: &RaftNode,
    members: &BTreeMap<NodeId, Member>,
    join: &[String],
) -> Result<Vec<String>, BootstrapError> {
    let mut missing = members.clone();
    missing.remove(&node.local().node_id);
    let responses = join_all(missing.iter().map(|(id, member)| node.describe_member(*id, member))).await;
    for described in responses.into_iter().flatten() {
        missing.remove(&described.node_id);
    }
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    // Nodes of other clusters reject the call, so they make no claim.
    let mut claims = Claims::new();
    for (_, described) in describe_all(node, &[join, &node.peers().announced()].concat()).await {
        if let Some(other) = described.ok().filter(|other| other.initialized) {
            claims.entry(other.node_id).or_default().insert(other.peer_address);
        }
    }
    // The original may have started after this node's own check.
    check_not_a_copy(node, members, &claims)?;
    let found = join_all(missing.iter().map(|(id, member)| reconnect(node, *id, member, &claims))).await;
    let failures = missing.values().zip(found).filter_map(|(member, found)| Some((member, found.err()?)));
    Ok(failures.map(|(member, why)| format!("cannot reach member {member}: {why}")).collect())
}

/// Fails if this node has moved and another process has its id. A process at the recorded address counts as the original.
fn check_not_a_copy(
    node: &RaftNode,
    members: &BTreeMap<NodeId, Member>,
    claims: &Claims,
) -> Result<(), BootstrapError> {
    let id = node.local().node_id;
    let own = &node.local().member;
    let has_moved = members.get(&id).is_some_and(|recorded| recorded.peer_address != own.peer_address);
    match claims.get(&id).into_iter().flatten().find(|address| **address != own.peer_address) {
        Some(other) if has_moved => {
            Err(BootstrapError::Refused(report_copy(&own.name, other, &own.peer_address)))
        }
        _ => Ok(()),
    }
}

/// Reconnects to a member: at its recorded address if it responds there, or else at the one that it advertises.
async fn reconnect(node: &RaftNode, id: NodeId, member: &Member, claims: &Claims) -> Result<(), String> {
    let recorded = member.peer_address.as_str();
    let Err(why) = expect_node(id, &member.name, node.describe_peer(recorded).await) else {
        node.peers().reconnect(id, recorded, recorded);
        return Ok(());
    };
    let claimed: Vec<&str> = claims.get(&id).into_iter().flatten().map(String::as_str).collect();
    let address = match claimed[..] {
        [address] if address != recorded => address,
        [] | [_] => return Err(why.to_string()),
        _ => return Err(format!("copies of its data directory run at {}", claimed.join(" and "))),
    };
    expect_node(id, &member.name, node.describe_peer(address).await)
        .map_err(|why| format!("it now advertises {address}: {why}"))?;
    mark(Mark::MemberFoundElsewhere);
    tracing::info!(node = %member, address, "found a member at a new address");
    node.peers().reconnect(id, recorded, address);
    Ok(())
}
