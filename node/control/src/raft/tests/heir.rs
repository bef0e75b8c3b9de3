//! An heir that does not take over: others stand, but not before its time is up.

use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use sandkeeper_proto::internal::RaftMessage;
use tokio::time::{Instant, sleep};

use super::rig::{all_equal, cluster, eventually, leader, write};
use crate::raft::codec;
use crate::raft::types::{TypeConfig, Vote};

/// So long that an election which begins too early also ends too early, on a busy machine as well.
const ELECTION: Duration = Duration::from_secs(4);

/// Each follower is told that the other one takes over, so the heir is as slow as can be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_has_its_time_though_the_leader_has_ended() {
    let (_sites, mut nodes) = cluster(3, |config| config.election = ELECTION).await;
    all_equal(&nodes, write(&nodes, 1).await).await;
    let old = nodes.remove(leader(&nodes).await);
    let vote = Vote::new_committed(old.term().unwrap(), old.node.local().node_id);
    let handed_over = Instant::now();
    for (told, heir) in [(0, 1), (1, 0)] {
        let (told, heir) = (nodes[told].node.local(), nodes[heir].node.local());
        let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, heir.node_id, None);
        let mut client = old.node.peers().client(&told.member.peer_address, Some(told.node_id)).unwrap();
        client.transfer_leader(RaftMessage { payload: codec::encode(&transfer) }).await.unwrap();
    }
    old.crash().await;
    leader(&nodes).await;
    assert!(handed_over.elapsed() >= ELECTION / 2, "somebody stood after {:?}", handed_over.elapsed());
}

/// The old leader stays, so only their timers make the others stand. Of five they are a majority without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_has_its_time_though_election_timers_are_due() {
    let (_sites, mut nodes) = cluster(5, |config| config.election = ELECTION).await;
    all_equal(&nodes, write(&nodes, 1).await).await;
    // Appends end while a group forms, and followers then watch their leader, once or twice, and not their timers (dead_leader.rs).
    // Nothing tells when that is over. Too short a wait can't make this test fail, only show less.
    sleep(ELECTION * 5 / 2).await;
    let old = nodes.remove(leader(&nodes).await);
    let heir = nodes.remove(0);
    let id = heir.node.local().node_id;
    heir.crash().await;
    let (handed_over, term) = (Instant::now(), old.term());
    old.node.inner.raft.trigger().transfer_leader(id).await.unwrap();
    nodes.push(old);
    eventually("another term", || async { nodes.iter().any(|node| node.term() > term).then_some(()) }).await;
    assert!(handed_over.elapsed() >= ELECTION / 2, "somebody stood after {:?}", handed_over.elapsed());
}
