//! Detects that this node was removed from the cluster. A removed node receives no more log entries, so it has to ask its peers.

use std::time::Duration;

use futures::future::join_all;
use sandkeeper_control_log::raft_types::StoredMembership;
use sandkeeper_proto::internal::DescribeResponse;
use tokio::time::{Instant, sleep};

use super::RaftNode;
use super::participation::REMOVED;
use crate::raft::leadership::metrics;
use crate::raft::local_node::LocalNode;

/// How often peers are asked which membership they have applied. Calls on a removed node stall until it finds out.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the log of a node that is being added may stand still before the node counts as removed.
const JOINING_GRACE: Duration = Duration::from_secs(2);

/// Checks periodically, until the future is dropped.
pub(in crate::raft) async fn watch(node: RaftNode) {
    // The last log index when this node was first found missing, and the time.
    let mut suspected: Option<(Option<u64>, Instant)> = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let last = metrics(&node.inner.raft).last_log_index;
        let membership = node.replica().membership();
        let missing = !node.leads() && missing_from_others(&node, &membership).await;
        let since =
            suspected.filter(|(index, _)| *index == last).map_or_else(Instant::now, |(_, since)| since);
        suspected = missing.then_some((last, since));
        // A node that is being added may be missing where the change is not applied yet; but then its log grows.
        let was_member = membership.get_node(&node.local().node_id).is_some();
        let removed = missing && (was_member || since.elapsed() >= JOINING_GRACE);
        let has_changed = node.set_removed(removed);
        if has_changed {
            if removed {
                tracing::warn!("{REMOVED}");
            } else {
                tracing::info!("this node belongs to the cluster again");
            }
        }
    }
}

/// Whether another node has applied a newer membership that excludes this node.
async fn missing_from_others(node: &RaftNode, membership: &StoredMembership) -> bool {
    let local = node.local();
    let ours = membership.log_id().map_or(0, |id| id.index());
    let others = membership.nodes().filter(|(id, _)| **id != local.node_id);
    let responses = join_all(others.map(|(id, member)| node.describe_at_address_of(*id, member))).await;
    let responses: Vec<_> = responses.into_iter().flatten().collect();
    is_missing(local, ours, &responses)
}

/// Whether this node is missing from the newest membership that any peer reports.
pub(in crate::raft) fn is_missing<'a>(
    local: &LocalNode,
    our_index: u64,
    responses: impl IntoIterator<Item = &'a DescribeResponse>,
) -> bool {
    let is_of_this_cluster = |peer: &&DescribeResponse| {
        !peer.member_ids.is_empty() && peer.cluster_id == local.cluster_id().unwrap_or_default()
    };
    let newest = responses.into_iter().filter(is_of_this_cluster).max_by_key(|peer| peer.membership_index);
    newest.is_some_and(|newest| {
        newest.membership_index >= our_index && !newest.member_ids.contains(&local.node_id)
    })
}

#[cfg(test)]
mod tests {
    use sandkeeper_control_log::raft_types::Member;

    use super::*;

    fn response(membership_index: u64, member_ids: &[u64]) -> DescribeResponse {
        let cluster_id = "c".to_owned();
        let member_ids = member_ids.to_vec();
        DescribeResponse { membership_index, member_ids, cluster_id, ..DescribeResponse::default() }
    }

    #[test]
    fn the_newest_membership_of_this_cluster_decides() {
        let local = LocalNode::new(3, Member::default(), 0, Some("c".to_owned()));
        let missing = |responses: &[DescribeResponse]| is_missing(&local, 5, responses);
        assert!(!missing(&[]), "nobody answers: nothing is known");
        assert!(missing(&[response(7, &[1, 2])]));
        assert!(missing(&[response(4, &[1, 2, 3]), response(7, &[1, 2])]), "one that lags knows less");
        assert!(!missing(&[response(6, &[1, 2]), response(8, &[1, 2, 3])]), "it was added again");
        assert!(!missing(&[response(4, &[1, 2])]), "older than what this node has");
        let other = DescribeResponse { cluster_id: "d".to_owned(), ..response(9, &[1, 2]) };
        assert!(!missing(&[other]));
        assert!(!missing(&[response(9, &[])]), "a version that does not tell");
    }
}
