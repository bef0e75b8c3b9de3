//! Keeps a node out of Raft until it is known not to run from a copy of a running member's data directory.
//!
//! Two processes that vote or acknowledge entries under one id can elect two leaders. A node that advertises its recorded
//! address passes at once. Any other first looks for its id at that address and at the `--join` addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::errors::Fatal;
use sandkeeper_control_log::raft_types::{Member, NodeId, TypeConfig};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use super::RaftNode;
use super::joining::report_copy;
use super::lookup::describe_all;

/// How long a peer's message waits for the check. That covers a node that has not moved.
const MESSAGE_WAIT: Duration = Duration::from_secs(1);

/// This node runs from a copy. Holds the message for its operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(in crate::raft) struct CopyError(String);

/// The result of the check, once there is one.
pub(super) type Verdict = watch::Sender<Option<Result<(), CopyError>>>;

/// Checks once, and publishes the result.
pub(super) async fn run(node: RaftNode, join: Vec<String>) {
    let verdict = match node.effective_members().await {
        Ok(members) => check(&node, members, &join).await.map_err(CopyError),
        // Raft has stopped, so it takes part in nothing. Another task reports why.
        Err(_) => Ok(()),
    };
    node.inner.copy_check.send_replace(Some(verdict));
}

async fn check(node: &RaftNode, members: BTreeMap<NodeId, Member>, join: &[String]) -> Result<(), String> {
    let id = node.local().node_id;
    let own = &node.local().member;
    let has_moved = members.get(&id).is_some_and(|recorded| recorded.peer_address != own.peer_address);
    // A copy of the only member shares no peers with the original.
    if !has_moved || members.len() == 1 {
        return Ok(());
    }
    let at_recorded_address =
        async { node.refuse_copy(members, id, &own.peer_address).await.map_err(|error| error.to_string()) };
    let at_join_addresses = async {
        let mut others =
            describe_all(node, join).await.into_iter().filter_map(|(_, described)| described.ok());
        match others.find(|other| other.node_id == id && other.peer_address != own.peer_address) {
            Some(other) => Err(report_copy(&own.name, &other.peer_address, &own.peer_address)),
            None => Ok(()),
        }
    };
    tokio::try_join!(at_recorded_address, at_join_addresses).map(drop)
}

impl RaftNode {
    /// Waits for the check, which takes a bounded time. Fails with the reason if this node is a copy.
    pub(in crate::raft) async fn not_a_copy(&self) -> Result<(), CopyError> {
        let mut verdicts = self.inner.copy_check.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        let verdict = verdicts.wait_for(Option::is_some).await;
        verdict.ok().and_then(|verdict| verdict.clone()).unwrap_or(Ok(()))
    }

    /// Fails unless this node may pass a peer's message to Raft.
    pub(in crate::raft) async fn admit_raft_message(&self) -> Result<(), Status> {
        match timeout(MESSAGE_WAIT, self.not_a_copy()).await {
            Ok(verdict) => verdict.map_err(|copy| Status::unavailable(copy.to_string())),
            Err(_) => {
                Err(Status::unavailable("this node has a new address, and is checking that it is not a copy"))
            }
        }
    }

    /// The newest membership in the log. Unlike the metrics, it is not empty in the first moments after a start.
    pub(in crate::raft) async fn effective_members(
        &self,
    ) -> Result<BTreeMap<NodeId, Member>, Fatal<TypeConfig>> {
        let members = self.inner.raft.with_raft_state(|state| {
            let membership = state.membership_state.effective();
            membership.nodes().map(|(id, member)| (*id, member.clone())).collect()
        });
        members.await
    }
}
