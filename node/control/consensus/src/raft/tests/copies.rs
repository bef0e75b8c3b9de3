//! Nodes that run from a copy of a data directory.

use std::path::Path;
use std::time::Duration;

use futures::stream;
use openraft::raft::VoteRequest;
use sandkeeper_control_log::raft_types::{TypeConfig, Vote};
use sandkeeper_proto::internal::RaftMessage;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::Code;

use super::rig::{Site, all_equal, cluster, leader, write};
use crate::raft::codec;

/// Replaces the contents of the directory `to`.
fn copy(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).unwrap();
    assert!(std::process::Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_neither_votes_nor_takes_appends() {
    let (sites, mut nodes) = cluster(3, |_| {}).await;
    write(&nodes, 1).await;
    let at = (leader(&nodes).await + 1) % 3;
    nodes.remove(at).stop().await;
    let site = Site::new(&sites[at].config.name, None);
    copy(sites[at].data_dir(), site.data_dir());
    nodes.push(sites[at].start().await);
    let copy = site.start().await;

    let mut client = nodes[0].node.peers().client(&site.address().to_string(), None).unwrap();
    let request = VoteRequest::<TypeConfig>::new(Vote::new(99, nodes[0].node.local().node_id), None);
    let message = RaftMessage { payload: codec::encode(&request) };
    for refused in [
        client.vote(message.clone()).await.map(drop),
        client.pre_vote(message).await.map(drop),
        client.append(stream::pending::<RaftMessage>()).await.map(drop),
    ] {
        assert_eq!(refused.unwrap_err().code(), Code::Unavailable);
    }
    assert!(copy.node.not_a_copy().await.unwrap_err().to_string().contains("is already running at"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_node_campaigns_only_after_its_check() {
    let (mut sites, nodes) = cluster(2, |_| {}).await;
    let written = write(&nodes, 1).await;
    all_equal(&nodes, written).await;
    for node in nodes {
        node.crash().await;
    }
    // The old address accepts connections and never responds, so the check takes as long as it can.
    let mut vacated = Site::new("vacated", None);
    sites[0].changes_place_with(&mut vacated);
    let _silent = TcpListener::bind(vacated.address()).await.unwrap();
    for site in &mut sites {
        (site.config.heartbeat, site.config.election) =
            (Duration::from_millis(50), Duration::from_millis(400));
    }
    let nodes = [sites[0].start().await, sites[1].start().await];

    // The other node cannot reach this one, so only this one can be elected.
    leader(&nodes).await;
    assert_eq!(timeout(Duration::ZERO, nodes[0].node.not_a_copy()).await, Ok(Ok(())));
}
