//! A node that is joining sends its callers to other nodes, and starts from a snapshot.

use cluster_tests::{Cluster, ClusterOptions, Security, by_name, eventually, http_get, refused};
use sandkeeper_client::v1;
use tonic::Code;

use super::{options, strong, wait_logged, wait_members};

const JOINING: &str = "still joining the cluster";

async fn assert_refuses(cluster: &Cluster, node: usize) {
    let add = v1::AddMemberRequest { peer_address: cluster.nodes[node].peer.clone() };
    let added = cluster.raw(node).cluster().add_member(add).await;
    refused("a change of members", added).is(Code::Unavailable, "UNAVAILABLE").says(JOINING);
    let mut sandboxes = cluster.raw(node).sandboxes();
    let create = sandboxes.create_sandbox(strong("early")).await;
    refused("a create", create).is(Code::Unavailable, "UNAVAILABLE").says(JOINING);
    let get = v1::GetSandboxRequest { r#ref: Some(by_name("early")), ..Default::default() };
    refused("a read", sandboxes.get_sandbox(get).await).is(Code::Unavailable, "UNAVAILABLE").says(JOINING);
    let read = Some(v1::ReadOptions { consistency: v1::Consistency::Local.into(), ..Default::default() });
    let list = sandboxes.list_sandboxes(v1::ListSandboxesRequest { read, ..Default::default() }).await;
    refused("a local read", list).is(Code::Unavailable, "UNAVAILABLE").says(JOINING);
    let (code, text) = http_get(&cluster.nodes[node].http, "/readyz").await.unwrap();
    assert!(code == 503 && text.contains(JOINING), "{code}: {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secured_node_that_reaches_no_member_refuses_requests_until_it_has_joined() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..options(Security::Secured) }).await;
    let token = cluster.create_token("ci", v1::Role::User, "ci").await;
    let new = cluster.prepare_node().await;
    cluster.pause_node(0);
    cluster.join_node(new);
    wait_logged(&cluster, new, &["waiting for a member"]).await;
    assert_refuses(&cluster, new).await;
    // The node does not know the token yet.
    let create = cluster.api_with_token(new, &token).raw().sandboxes().create_sandbox(strong("early")).await;
    refused("a user's create", create).is(Code::Unavailable, "UNAVAILABLE").says(JOINING);

    cluster.resume_node(0);
    wait_members(&cluster).await;
    cluster.client_of(&[new]).create(strong("late")).await.unwrap();
}

/// This node could also form a cluster, so only the other nodes' responses show that it is joining.
#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_founder_refuses_requests_until_it_has_joined() {
    let mut cluster = Cluster::start_with(options(Security::Open)).await;
    cluster.make_leader(1).await;
    cluster.kill_node(0);
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).unwrap();
    cluster.cli("cluster remove n0").await;
    wait_members(&cluster).await;

    // Without a quorum, the cluster cannot add the node.
    cluster.pause_node(1);
    let earlier = cluster.log_of(0).len();
    cluster.start_node(0);
    eventually("n0 tries to join", || async {
        let log = cluster.log_of(0).split_off(earlier);
        if log.contains("joining the cluster through=n2") { Ok(()) } else { Err(log) }
    })
    .await;
    assert_refuses(&cluster, 0).await;

    cluster.resume_node(1);
    wait_members(&cluster).await;
    cluster.client_of(&[0]).create(strong("late")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_starts_from_the_snapshot_although_the_leader_has_the_whole_log() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..options(Security::Open) }).await;
    cluster.client().create(strong("early")).await.unwrap();
    cluster.cli("cluster snapshot").await;
    let snapshot_index = cluster.client().status().await.unwrap().snapshot_index;
    cluster.add_node().await;
    wait_members(&cluster).await;
    cluster.wait_identical().await;
    assert!(cluster.client_of(&[1]).status().await.unwrap().purged_index >= snapshot_index);
    eventually("it has fetched the history", || async {
        cluster.client_of(&[1]).status().await.is_ok_and(|status| status.oldest_revision <= 1)
    })
    .await;
}
