//! If the transfer target does not take over, other nodes campaign, but only after the delay.

use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use sandkeeper_control_log::raft_types::{TypeConfig, Vote};
use sandkeeper_proto::internal::RaftMessage;
use test_wait::eventually;
use tokio::time::{Instant, sleep};

use super::rig::{all_equal, cluster, leader, write};
use crate::raft::codec;

/// Long enough that an election that begins too early also ends too early, even on a busy machine.
const ELECTION: Duration = Duration::from_secs(4);

/// Each follower learns that the other one is the target, so no target ever campaigns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_wait_for_the_target_after_the_leader_exits() {
    let (_sites, mut nodes) = cluster(3, |config| config.election = ELECTION).await;
    all_equal(&nodes, write(&nodes, 1).await).await;
    let old = nodes.remove(leader(&nodes).await);
    let vote = Vote::new_committed(old.term().unwrap(), old.node.local().node_id);
    let handed_over = Instant::now();
    for (follower, transfer_target) in [(0, 1), (1, 0)] {
        let (follower, transfer_target) = (nodes[follower].node.local(), nodes[transfer_target].node.local());
        let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, transfer_target.node_id, None);
        let mut client =
            old.node.peers().client(&follower.member.peer_address, Some(follower.node_id)).unwrap();
        client.transfer_leader(RaftMessage { payload: codec::encode(&transfer) }).await.unwrap();
    }
    old.crash().await;
    leader(&nodes).await;
    assert!(handed_over.elapsed() >= ELECTION / 2, "somebody stood after {:?}", handed_over.elapsed());
}

/// The old leader keeps running, so only timers start an election. Of five nodes, the others are a majority without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_wait_for_the_target_when_election_timers_expire() {
    let (_sites, mut nodes) = cluster(5, |config| config.election = ELECTION).await;
    all_equal(&nodes, write(&nodes, 1).await).await;
    // Append streams end while a group forms, so followers probe their leader once or twice and ignore their timers
    // (dead_leader.rs). Nothing signals the end of that. Too short a wait only weakens this test; it cannot make it
    // fail.
    sleep(ELECTION * 5 / 2).await;
    let old = nodes.remove(leader(&nodes).await);
    let transfer_target = nodes.remove(0);
    let id = transfer_target.node.local().node_id;
    transfer_target.crash().await;
    let (handed_over, term) = (Instant::now(), old.term());
    old.node.inner.raft.trigger().transfer_leader(id).await.unwrap();
    nodes.push(old);
    eventually("another term", async || nodes.iter().any(|node| node.term() > term)).await;
    assert!(handed_over.elapsed() >= ELECTION / 2, "somebody stood after {:?}", handed_over.elapsed());
}
