//! Node edits while the membership is joint, as it is after a leader fails in the middle of removing a voter.

use std::collections::BTreeSet;

use openraft::{EntryPayload, Membership};
use sandkeeper_control_log::raft_types::{NodeId, StoredMembership};
use test_wait::eventually;

use super::rig::{Running, Site, add_learner, cluster, leader, soon};

fn id_of(running: &Running) -> NodeId {
    running.node.local().node_id
}

/// Commits only the first of the two entries that remove a voter.
async fn begin_removal(leader: &Running, leaving: NodeId) {
    let old = leader.node.voters();
    let new = &old - &BTreeSet::from([leaving]);
    let joint = Membership::new(vec![old, new], leader.node.members()).unwrap();
    leader.node.inner.raft.append_membership(joint, EntryPayload::Blank, []).await.unwrap();
}

/// Waits until `observer` has applied a membership that satisfies `condition`.
async fn applied(observer: &Running, condition: impl Fn(&StoredMembership) -> bool) -> StoredMembership {
    let check = || async { Some(observer.node.replica().membership()).filter(&condition) };
    eventually("the membership is applied", check).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_a_node_completes_an_interrupted_removal() {
    let (_sites, nodes) = cluster(3, |_| {}).await;
    let site = Site::new("new", None);
    let new = site.start().await;
    let at = leader(&nodes).await;
    let leaving = id_of(&nodes[(at + 1) % 3]);
    begin_removal(&nodes[at], leaving).await;

    nodes[at].node.add_member(&site.address().to_string(), soon()).await.unwrap();
    let membership = applied(&nodes[at], |now| now.voter_ids().any(|id| id == id_of(&new))).await;
    assert_eq!(membership.get_node(&leaving), None, "the removed voter is still a member");
}

/// The new voters have no majority without the node that moved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_change_completes_an_interrupted_removal() {
    let (mut sites, mut nodes) = cluster(3, |_| {}).await;
    let at = leader(&nodes).await;
    let (leaving, moving) = (id_of(&nodes[(at + 1) % 3]), (at + 2) % 3);
    begin_removal(&nodes[at], leaving).await;

    nodes.remove(moving).stop().await;
    sites[moving].move_elsewhere();
    let moved = sites[moving].start().await;
    moved.announce().await;
    let member = &moved.node.local().member;
    let membership = applied(&moved, |now| now.get_node(&id_of(&moved)) == Some(member)).await;
    assert_eq!(membership.get_node(&leaving), None, "the removed voter is still a member");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_learner_does_not_make_the_leader_remove_itself() {
    let (_sites, nodes) = cluster(3, |_| {}).await;
    let site = Site::new("learner", None);
    let learner = site.start().await;
    add_learner(&nodes, &learner).await;
    let at = leader(&nodes).await;
    let (leaving, term) = (id_of(&nodes[at]), nodes[at].term().unwrap());
    begin_removal(&nodes[at], leaving).await;

    let staying = &nodes[(at + 1) % 3];
    staying.node.remove_member("learner", soon()).await.unwrap();
    let membership = applied(staying, |now| now.nodes().count() == 2).await;
    assert_eq!(membership.get_node(&leaving), None);
    assert!(membership.log_id().unwrap().leader_id.term > term, "the leader removed itself");
}
