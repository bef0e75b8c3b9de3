//! What the leader does for a node that joins or changes its address, beside changing the membership.

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_control_log::raft_types::{Member, NodeId};
use sandkeeper_proto::internal::DescribeResponse;

use super::RaftNode;
use super::membership::MembershipError;
use crate::raft::admission::check_claim;
use crate::raft::local_node::readable_version;

/// Logs that two processes have one node id, and returns the error message for the copy.
pub(in crate::raft) fn report_copy(name: &str, running: &str, copy: &str) -> String {
    tracing::error!(node = name, running, copy, "two nodes run from copies of the same data directory");
    format!(
        "node {name} is already running at {running}, and the node at {copy} has a copy of its data directory; to \
         add a node, start it with a new --name, an empty --data-dir and --join"
    )
}

impl RaftNode {
    /// Makes an empty node start from the newest snapshot, if there is one. Its cost follows the size of the state, and a
    /// replay costs as much as all changes that led to that state.
    ///
    /// Raft sends a snapshot only in place of purged entries. Purging the first is enough, and costs no follower its log.
    pub(super) async fn prefer_snapshot(&self) {
        if self.newest_snapshot().is_some() {
            // An error means that Raft has stopped, which the caller notices next.
            let _ = self.inner.raft.trigger().purge_log(0).await;
        }
    }

    /// Refuses a member's new peer address while another process with its node id still responds at the old one.
    pub(in crate::raft) async fn refuse_copy(
        &self,
        mut others: BTreeMap<NodeId, Member>,
        id: NodeId,
        address: &str,
    ) -> Result<(), MembershipError> {
        let Some(known) = others.remove(&id).filter(|known| known.peer_address != address) else {
            return Ok(());
        };
        // A copy of the only member shares no peers with the original, so it cannot disturb it.
        if others.is_empty() {
            return Ok(());
        }
        let found = self.peers().current_address(id, &known.peer_address);
        for running in BTreeSet::from([known.peer_address.as_str(), found.as_str()]) {
            // A node that listens on both addresses advertises the new one at both.
            let is_other = |old: DescribeResponse| old.node_id == id && old.peer_address != address;
            if running != address && self.describe_peer(running).await.is_ok_and(is_other) {
                return Err(MembershipError::Refused(report_copy(&known.name, running, address)));
            }
        }
        Ok(())
    }

    /// The id and member record of a node, if it may join.
    pub(super) fn admissible(
        &self,
        address: &str,
        described: DescribeResponse,
    ) -> Result<(NodeId, Member), MembershipError> {
        let DescribeResponse {
            node_id, name, peer_address, api_address, cluster_id, cluster_version, ..
        } = described;
        let needed = self.replica().state().cluster().map_or(0, |cluster| cluster.version);
        let reads = readable_version(cluster_version);
        if reads < needed {
            return Err(MembershipError::Refused(format!(
                "the node at {address} supports cluster versions up to {reads}, but this cluster has version \
                 {needed}; upgrade the node first"
            )));
        }
        if !cluster_id.is_empty() {
            self.inner.local.check_cluster_id(&cluster_id).map_err(|_| {
                MembershipError::Refused(format!("{address} belongs to another cluster, {cluster_id}"))
            })?;
        }
        let members = self.members();
        if let Some((other, _)) = members.iter().find(|(id, member)| **id != node_id && member.name == name) {
            return Err(MembershipError::Refused(format!(
                "the name {name:?} belongs to member {other}; if that node is permanently gone, remove it first"
            )));
        }
        let member = Member { name, peer_address, api_address };
        check_claim(&member, members.get(&node_id))
            .map_err(|why| MembershipError::Refused(format!("cannot admit the node at {address}: {why}")))?;
        Ok((node_id, member))
    }
}
