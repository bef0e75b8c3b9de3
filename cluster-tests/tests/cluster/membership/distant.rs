//! Voters with a long round trip between them.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, Party, Quality, eventually};
use sandkeeper_client::v1;

#[tokio::test(flavor = "multi_thread")]
async fn distant_nodes_warn_and_recover_from_a_restart_of_their_leader() {
    // A heartbeat may take 500 ms, which is enough for one round trip and not for two.
    let options = ClusterOptions { agents: 0, links: true, election_ms: Some(1_000), ..Default::default() };
    let mut cluster = Cluster::start_with(options).await;
    let slow = Quality { delay: Duration::from_millis(150), ..Quality::default() };
    let links = (0..3).flat_map(|from| (0..3).map(move |to| ((Party::Node(from), Party::Node(to)), slow)));
    let _delay = cluster.links.as_ref().unwrap().impair(links.collect());
    eventually("the status warns", || async {
        let status = cluster.try_cli("cluster status").await.stdout;
        if status.contains("Raise `election_ms` from 1000") { Ok(()) } else { Err(status) }
    })
    .await;

    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    cluster.start_node(leader);
    for node in 0..3 {
        eventually("the node serves a read", || async {
            let read = cluster.client_of(&[node]).list_members(v1::ReadOptions::default()).await;
            read.map_err(|error| error.to_string())
        })
        .await;
    }
}
