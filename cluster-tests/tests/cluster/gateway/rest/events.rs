//! The stream of events.

use cluster_tests::{Cluster, ClusterOptions, eventually};
use sandkeeper_client::v1::Role;
use serde_json::json;

use super::super::harness::{Gateways, Reply};
use super::{Stream, create, simulated};

#[tokio::test(flavor = "multi_thread")]
async fn events_resume_at_another_gateway_without_gaps_or_repeats() {
    let cluster = simulated(1, 8).await;
    let mut gateways = Gateways::start(&cluster, 2).await;
    let operator = cluster.create_token("operator", Role::Operator, "").await;
    let neighbour =
        gateways.http(1).with_token(&cluster.create_token("neighbour", Role::User, "team-b").await);
    let [one, other] = [0, 1].map(|index| gateways.http(index).with_token(&operator));
    let path = "/v1/events?namespace=*&from_revision=1";
    let mut confined = Stream::open(neighbour.request("GET", "/v1/events?namespace=*")).await;
    let before = confined.message().await.unwrap();
    assert!(before.data.is_null(), "a new stream begins with its position: {before:?}");

    let mut stream = Stream::open(one.request("GET", path)).await;
    create(&one, "first").await;
    let mut seen = vec![stream.event().await];
    // The stream breaks between the events of one create.
    while seen[seen.len() - 1].data["name"] != "first" {
        seen.push(stream.event().await);
    }
    gateways.kill(0);
    create(&other, "second").await;
    let mut stream =
        Stream::open(other.request("GET", path).header("Last-Event-ID", &seen[seen.len() - 1].id)).await;
    create(&neighbour, "third").await;
    while seen[seen.len() - 1].data["name"] != "third" {
        seen.push(stream.event().await);
    }
    let revisions: Vec<_> = seen.iter().map(|message| message.data["revision"].as_u64().unwrap()).collect();
    assert_eq!(revisions, (1..=seen.len() as u64).collect::<Vec<_>>());
    assert_eq!(confined.event().await.data["name"], "third", "other namespaces are left out");
    let filtered = other.request("GET", "/v1/events?type=sandbox_running&name=second");
    let event = Stream::open(filtered.header("Last-Event-ID", &before.id)).await.event().await.data;
    assert_eq!((&event["type"], &event["name"]), (&json!("sandbox_running"), &json!("second")));

    // A restore gives the cluster a new id, and may take it back to an earlier revision.
    let ahead = format!("{}000", before.id);
    for (id, status, reason) in [
        ("another:1", 410, "CLUSTER_REPLACED"),
        (ahead.as_str(), 410, "REVISION_AHEAD"),
        ("7", 400, "INVALID_ARGUMENT"),
    ] {
        let reply = Reply::to(other.request("GET", path).header("Last-Event-ID", id)).await;
        assert_eq!(reply.json(status)["reason"], reason);
    }

    cluster.revoke_token("neighbour").await;
    let error = loop {
        let message = confined.event().await;
        if message.event == "error" {
            break message.data;
        }
    };
    assert_eq!(error["code"], 401);
    assert!(confined.message().await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_position_is_gone() {
    let server_flags =
        ["--history-retain-entries=16", "--snapshot-log-bytes=16KiB"].map(str::to_owned).to_vec();
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, server_flags, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0);
    let id = Stream::open(http.request("GET", "/v1/events")).await.message().await.unwrap().id;
    // The history can begin at every 256th entry.
    while cluster.client().status().await.unwrap().purged_index < 300 {
        for _ in 0..16 {
            http.post("/v1/volumes", &json!({"name": "v"})).await.json(201);
            http.delete("/v1/volumes/v").await.json(204);
        }
    }
    // A restart empties the cache of recent events.
    cluster.kill_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
    eventually("the position is rejected", || async {
        let response = http.request("GET", "/v1/events").header("Last-Event-ID", &id).send().await.unwrap();
        if response.status() != 410 {
            return Err(response.status().to_string());
        }
        let text = response.text().await.unwrap();
        assert!(text.contains("HISTORY_COMPACTED"), "{text}");
        Ok(())
    })
    .await;
}
