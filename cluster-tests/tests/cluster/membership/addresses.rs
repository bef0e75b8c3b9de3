//! What a Kubernetes StatefulSet does to control nodes: names resolve late or are stale, and all addresses change at once.

use cluster_tests::{Api, Cluster, ClusterOptions, LONG, Security, eventually};
use sandkeeper_client::Client;

use super::hosts::Hosts;
use super::{options, strong, wait_logged, wait_members};
use crate::gateway::harness::{Gateways, Http};

/// The last byte of each node's IP address. `--join` lists the first three nodes.
type Layout = [u8; 4];

const FIRST: Layout = [1, 2, 3, 4];
/// Two nodes swap addresses, one takes over another's, and one gets a new one.
const SHUFFLED: Layout = [2, 1, 4, 5];
const ELSEWHERE: Layout = [11, 12, 13, 14];
const SWAPPED: Layout = [12, 11, 14, 13];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, unshare and ip"]
async fn an_open_cluster_follows_its_addresses() {
    if let Some(hosts) = Hosts::isolate("membership::addresses::an_open_cluster_follows_its_addresses") {
        Box::pin(follows_its_addresses(&hosts, Security::Open)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, unshare and ip"]
async fn a_secured_cluster_follows_its_addresses() {
    if let Some(hosts) = Hosts::isolate("membership::addresses::a_secured_cluster_follows_its_addresses") {
        Box::pin(follows_its_addresses(&hosts, Security::Secured)).await;
    }
}

async fn follows_its_addresses(hosts: &Hosts, security: Security) {
    let mut cluster = Cluster::prepare(ClusterOptions { election_ms: None, ..options(security) }).await;
    cluster.prepare_node().await;
    place(&mut cluster, FIRST, name);
    bootstrap(&mut cluster, hosts).await;

    // The agent, the gateway and this client know only names, and are never restarted.
    let servers: Vec<_> = (0..3).map(|index| format!("{}:7600", name(index))).collect();
    let apis: Vec<_> =
        servers.iter().map(|address| Api { address: address.clone(), ..cluster.api(0) }).collect();
    let client = Api::client(&apis, LONG);
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.servers = servers.join(",");
    gateways.restart(0).await;
    let http = gateways.http(0);
    check_serves(&cluster, &client, &http, "first").await;

    // The names stay. They are stale at first, so nodes connect to the wrong peers.
    place(&mut cluster, SHUFFLED, name);
    start_nodes(&mut cluster);
    for index in 0..4 {
        wait_logged(&cluster, index, &["its address is used by"]).await;
    }
    resolve(hosts, &SHUFFLED);
    check_serves(&cluster, &client, &http, "shuffled").await;

    // The advertised addresses change too, and `--join` has the new ones.
    for (layout, sandbox) in [(ELSEWHERE, "elsewhere"), (SWAPPED, "swapped")] {
        place(&mut cluster, layout, |index| ip(layout[index]));
        resolve(hosts, &layout);
        start_nodes(&mut cluster);
        check_serves(&cluster, &client, &http, sandbox).await;
    }
    assert_eq!(cluster.wait_identical().await.sandboxes, 4);
    cluster.assert_nobody_diverged();
}

/// Starts all nodes with one command line, while their names appear one after another.
async fn bootstrap(cluster: &mut Cluster, hosts: &Hosts) {
    cluster.start_agent(0);
    for index in [0, 1, 3] {
        cluster.start_node(index);
    }
    wait_logged(cluster, 0, &["waiting for 2 of 3 nodes"]).await;
    resolve(hosts, &FIRST[..1]);
    wait_logged(cluster, 1, &["waiting for 1 of 3 nodes"]).await;
    resolve(hosts, &FIRST[..2]);
    // n3 now sees three new nodes, but must not stand in for n2.
    wait_logged(cluster, 3, &["to form a cluster; unreachable: [n2.test"]).await;
    // n2 finds the others before its own name resolves.
    cluster.start_node(2);
    wait_logged(cluster, 2, &["found all 3 nodes", "forming the cluster"]).await;
    resolve(hosts, &FIRST[..3]);
    wait_logged(cluster, 3, &["cannot reach the new node at n3.test"]).await;
    resolve(hosts, &FIRST);
    wait_members(cluster).await;
    let formed = (0..4).filter(|index| cluster.log_of(*index).contains("forming the cluster"));
    assert_eq!(formed.count(), 1);
}

/// Checks that the membership is current, and that the agent, the client and the gateway have followed.
async fn check_serves(cluster: &Cluster, client: &Client, gateway: &Http, sandbox: &str) {
    wait_members(cluster).await;
    cluster.wait_ready().await;
    client.create(strong(sandbox)).await.unwrap();
    eventually("the gateway finds the sandbox", || async {
        let reply = gateway.get(&format!("/v1/sandboxes/{sandbox}")).await;
        if reply.status == 200 { Ok(()) } else { Err(reply.text) }
    })
    .await;
}

/// Kills all nodes, and gives them new addresses. All use the same ports, as pods do.
fn place(cluster: &mut Cluster, layout: Layout, advertised: impl Fn(usize) -> String) {
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        node.process = None;
        [node.api, node.peer, node.http] =
            [7600, 7601, 7602].map(|port| format!("{}:{port}", ip(layout[index])));
        let host = advertised(index);
        node.advertise(format!("{host}:7600"), format!("{host}:7601"));
    }
}

fn start_nodes(cluster: &mut Cluster) {
    for index in 0..cluster.nodes.len() {
        cluster.start_node(index);
    }
}

/// Makes the names of the first nodes resolve to these addresses, and no other name.
fn resolve(hosts: &Hosts, layout: &[u8]) {
    hosts.set(layout.iter().enumerate().map(|(index, byte)| (ip(*byte), name(index))));
}

fn name(index: usize) -> String {
    format!("n{index}.test")
}

fn ip(byte: u8) -> String {
    format!("127.0.1.{byte}")
}
