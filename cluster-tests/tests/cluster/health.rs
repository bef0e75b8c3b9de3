//! Commands that ask several nodes report who responded, and whether the cluster has a quorum.

use cluster_tests::{Cluster, ClusterOptions, eventually, http_get, run_to_end, scrape};
use serde_json::Value;
use test_ports::Ports;

fn without_agents(nodes: usize) -> ClusterOptions {
    ClusterOptions { nodes, agents: 0, ..ClusterOptions::default() }
}

/// Runs a command until it exits with `code` and reports exactly these problems, as `KIND node`. Returns its JSON.
async fn reports(servers: &[&str], command: &str, code: i32, problems: &[&str]) -> Value {
    let line = format!("{command} -o json --servers {}", servers.join(","));
    eventually(&format!("`{line}` reports {problems:?}"), || async {
        let ended = run_to_end(line.split(' ')).await;
        let json: Value = serde_json::from_str(&ended.stdout).map_err(|_| format!("{ended:?}"))?;
        let found = json["problems"].as_array().unwrap().iter().map(|problem| {
            format!("{} {}", problem["kind"].as_str().unwrap(), problem["node"].as_str().unwrap())
        });
        let found: Vec<_> = found.map(|problem| problem.trim().to_owned()).collect();
        if ended.code == Some(code) && found == problems { Ok(json) } else { Err(format!("{ended:?}")) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_majority_is_not_reported_as_leader() {
    // The leader must not change on a busy machine.
    let options = ClusterOptions { election_ms: Some(2_000), ..without_agents(3) };
    let mut cluster = Cluster::start_with(options).await;
    let healthy = reports(&[&cluster.nodes[0].api], "cluster status", 0, &[]).await;
    assert_eq!(healthy["healthy"], true);
    let leader = cluster.nodes.iter().position(|node| healthy["leader"] == node.name).unwrap();
    let followers: Vec<_> = (0..3).filter(|node| *node != leader).collect();
    let [first, second] = [0, 1].map(|index| format!("UNREACHABLE n{}", followers[index]));
    let server = cluster.nodes[leader].api.clone();

    cluster.kill_node(followers[0]);
    let degraded = reports(&[&server], "cluster status", 0, &[&first]).await;
    assert_eq!((&degraded["healthy"], &degraded["has_quorum"]), (&false.into(), &true.into()));

    cluster.kill_node(followers[1]);
    let lost = reports(&[&server], "cluster status", 3, &["NO_QUORUM", &first, &second]).await;
    assert_eq!((&lost["has_quorum"], &lost["leader"]), (&false.into(), &"".into()));
    assert_eq!(lost["nodes"][leader]["answer"]["state"], "no-quorum");
    let table = cluster.try_cli("cluster status").await.stdout;
    assert!(table.starts_with("error: the cluster has no quorum: 1 of 3 members responded"), "{table}");

    eventually("the API reports it too", || async {
        let status = cluster.client_of(&[leader]).status().await.map_err(|error| error.to_string())?;
        let leads = !status.leader.is_empty() || status.members.iter().any(|member| member.leader);
        if status.state == "no-quorum" && !leads { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    let http = &cluster.nodes[leader].http;
    let (ready, metrics) = tokio::join!(http_get(http, "/readyz"), scrape(http));
    assert_eq!(ready.unwrap().0, 503);
    let metrics = metrics.unwrap();
    assert!(metrics["sandkeeper_raft_is_leader"] + metrics["sandkeeper_raft_has_leader"] < 0.5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_node_gets_a_short_timeout() {
    let cluster = Cluster::start_with(without_agents(3)).await;
    cluster.make_leader(1).await;
    cluster.pause_node(0);
    let servers = [cluster.nodes[0].api.as_str(), &cluster.nodes[1].api];
    let (status, capacity, verified) = tokio::join!(
        reports(&servers, "cluster status", 0, &["UNREACHABLE n0"]),
        reports(&servers, "capacity --every-node", 0, &["UNREACHABLE n0"]),
        reports(&servers, "cluster verify", 0, &["UNREACHABLE n0"]),
    );
    assert_eq!(status["nodes"][0]["error"], "no response within 2s");
    assert_eq!(capacity["nodes"][0]["error"], "no response within 2s");
    assert_eq!(verified["nodes"].as_array().unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_advertised_address_does_not_decide_who_responded() {
    // n0 advertises a port on which nothing listens, n1 advertises n0, and n2 the n0 of another cluster.
    let (other, unused) = (Cluster::start_with(without_agents(1)).await, Ports::take(1));
    let mut cluster = Cluster::prepare(without_agents(3)).await;
    let apis: Vec<_> = cluster.nodes.iter().map(|node| node.api.clone()).collect();
    for (index, address) in [&unused.addresses()[0], &apis[0], &other.nodes[0].api].into_iter().enumerate() {
        cluster.start_node_with(index, &[("SANDKEEPER_ADVERTISE_API", address)]);
    }
    for client in [cluster.client_of(&[0]), other.client()] {
        eventually("the node knows its cluster's id", || async {
            let status = client.status().await.map_err(|error| error.to_string())?;
            if status.cluster_id.is_empty() { Err(status.state) } else { Ok(()) }
        })
        .await;
    }
    let wrong = ["WRONG_NODE n1", "WRONG_NODE n2"];

    let status = reports(&[&apis[0]], "cluster status", 0, &wrong).await;
    assert_eq!(status["nodes"][0]["server"], apis[0]);
    assert_eq!(status["nodes"][1]["error"], "n0 responded instead");
    assert!(status["nodes"][2]["error"].as_str().unwrap().starts_with("n0 of another cluster"), "{status}");
    // One node that responds twice is not a majority.
    let capacity =
        reports(&[&apis[0]], "capacity --every-node", 1, &["INCONCLUSIVE", wrong[0], wrong[1]]).await;
    assert_eq!(capacity["identical"], false);

    let all: Vec<_> = apis.iter().map(String::as_str).collect();
    let capacity = reports(&all, "capacity --every-node", 0, &wrong).await;
    for (index, node) in capacity["nodes"].as_array().unwrap().iter().enumerate() {
        assert_eq!(node["answer"]["header"]["node"], format!("n{index}"));
    }
    let foreign = &other.nodes[0].api;
    reports(&[&apis[0], foreign], "cluster verify", 0, &[&format!("WRONG_NODE {foreign}")]).await;
    let snapshot = run_to_end(["cluster", "snapshot", "--servers", &apis[1]]).await.stdout;
    assert!(snapshot.starts_with("n1 took a snapshot"), "{snapshot}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_for_its_peers_is_not_a_failure() {
    let mut cluster = Cluster::prepare(without_agents(3)).await;
    cluster.start_node(0);
    let status = reports(&[&cluster.nodes[0].api], "cluster status", 0, &["NO_CLUSTER"]).await;
    assert_eq!(status["nodes"][0]["answer"]["state"], "starting");
}
