//! The `Describe` call, with which nodes ask each other who they are.

use std::time::Duration;

use openraft::errors::Fatal;
use sandkeeper_control_log::raft_types::{Member, NodeId, TypeConfig};
use sandkeeper_proto::internal::{DescribeRequest, DescribeResponse};
use tokio::sync::oneshot;

use super::RaftNode;
use crate::raft::peers::{CallError, InvalidAddress, PeerClient, call_within};

/// The timeout of a `Describe` call.
pub(in crate::raft) const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's response, or why there is none.
pub(in crate::raft) type Described = Result<DescribeResponse, CallError>;

impl RaftNode {
    /// Whether this node has a log or a vote. Waits for Raft's core, so that a stuck node does not respond.
    pub(in crate::raft) async fn is_initialized(&self) -> Result<bool, Fatal<TypeConfig>> {
        if self.local().cluster_id().is_none() {
            return self.inner.raft.is_initialized().await;
        }
        // openraft's own call logs an error whenever its caller gives up, which peers of a busy leader do often.
        let (sender, receiver) = oneshot::channel();
        let request = self.inner.raft.external_request(move |_| {
            let _ = sender.send(true);
        });
        request.await?;
        receiver.await.map_err(|_| Fatal::Stopped)
    }

    /// Asks the node at `address`. Uses a new connection, so that a name is resolved again.
    pub(in crate::raft) async fn describe_peer(&self, address: &str) -> Described {
        describe(self.peers().fresh_client(address)).await
    }

    /// Asks a member over the shared connection. Fails if another node responds.
    pub async fn describe_member(&self, id: NodeId, member: &Member) -> Result<DescribeResponse, String> {
        Ok(expect_node(id, &member.name, self.describe_at_address_of(id, member).await)?)
    }

    /// Asks whichever node has a member's address, over the shared connection.
    pub(in crate::raft) async fn describe_at_address_of(&self, id: NodeId, member: &Member) -> Described {
        let address = self.peers().current_address(id, &member.peer_address);
        describe(self.peers().client(&address, None)).await
    }
}

/// Turns the response of another node than the member with this `id` and `name` into an error.
pub(in crate::raft) fn expect_node(id: NodeId, name: &str, described: Described) -> Described {
    match described {
        Ok(other) if other.node_id != id && other.name == name => Err(CallError::Replaced),
        Ok(other) if other.node_id != id => Err(CallError::OtherNode { name: other.name }),
        described => described,
    }
}

async fn describe(client: Result<PeerClient, InvalidAddress>) -> Described {
    call_within(DESCRIBE_TIMEOUT, client?.describe(DescribeRequest {})).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_is_distinguished_from_another_node_at_the_address() {
        let check = |node_id: NodeId, name: &str| {
            let response = DescribeResponse { node_id, name: name.to_owned(), ..DescribeResponse::default() };
            expect_node(1, "n0", Ok(response))
        };
        assert_eq!(check(1, "n0").unwrap().node_id, 1);
        assert_eq!(check(2, "n1").unwrap_err().to_string(), "its address is used by n1");
        assert!(check(2, "n0").unwrap_err().to_string().contains("its replacement"));
    }
}
