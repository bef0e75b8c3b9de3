//! The cost of a page does not depend on the size of the cluster. It is counted in bytes from the control node.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use cluster_tests::{Cluster, ClusterOptions, eventually};
use sandkeeper_client::v1;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::super::harness::{Gateways, Http};
use super::{column, simulated};

/// Relays connections to a node, and counts the bytes that it sends. Returns the relay's address.
async fn counting_relay(node: String, bytes: Arc<AtomicUsize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((gateway, _)) = listener.accept().await {
            let node = TcpStream::connect(&node).await.unwrap();
            let _ = (gateway.set_nodelay(true), node.set_nodelay(true));
            let (mut from_gateway, mut to_gateway) = gateway.into_split();
            let (mut from_node, mut to_node) = node.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_gateway, &mut to_node).await });
            let bytes = Arc::clone(&bytes);
            tokio::spawn(async move {
                let mut buffer = vec![0; 64 * 1024];
                while let Ok(read @ 1..) = from_node.read(&mut buffer).await {
                    bytes.fetch_add(read, SeqCst);
                    if to_gateway.write_all(&buffer[..read]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}

/// Creates sandboxes that wait for a pool without agents. Those of one call have the same start time.
async fn create_batch(cluster: &Cluster, prefix: &str, numbers: Range<usize>) {
    let create = |number: usize| v1::CreateSandboxRequest {
        name: format!("{prefix}{number}"),
        command: vec!["true".to_owned()],
        labels: [("team".to_owned(), "web".to_owned()), ("number".to_owned(), number.to_string())].into(),
        pool_ref: "nowhere".to_owned(),
        wait_for_capacity: true,
        ..Default::default()
    };
    let batch =
        v1::BatchCreateSandboxesRequest { creates: numbers.map(create).collect(), ..Default::default() };
    cluster.client().batch_create(batch).await.unwrap();
}

/// Follows the tokens of an E2B list. Every page but the last must be full.
async fn all_pages(http: &Http, query: &str, limit: usize) -> Vec<Value> {
    let mut all = Vec::new();
    let mut token = String::new();
    loop {
        let reply = http.get(&format!("/v2/sandboxes?limit={limit}&{query}&nextToken={token}")).await;
        let page = reply.json(200).as_array().unwrap().clone();
        reply.header("x-next-token").clone_into(&mut token);
        assert!(page.len() == limit || token.is_empty(), "a page of {} is not the last", page.len());
        all.extend(page);
        if token.is_empty() {
            return all;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_moves_as_many_bytes_in_a_larger_cluster() {
    const PATHS: [&str; 9] = [
        "/v2/sandboxes?limit=20",
        "/v2/sandboxes?limit=20&order=asc",
        "/v2/sandboxes?limit=20&state=running&metadata=team%3Dweb",
        "/v2/sandboxes?limit=20&state=paused",
        "/v2/sandboxes?limit=20&metadata=number%3D7",
        "/v2/sandboxes?limit=20&template=absent",
        "/v2/sandboxes?limit=20&startedAfter=2200-01-01T00:00:00Z",
        "/sandboxes?limit=20",
        "/v1/sandboxes?page_size=20&phase=pending",
    ];
    let cluster = simulated(1, 4).await;
    let bytes = Arc::new(AtomicUsize::new(0));
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.servers = counting_relay(cluster.nodes[0].api.clone(), Arc::clone(&bytes)).await;
    gateways.restart(0).await;
    let http = gateways.http(0);
    let cost = async |path: &str| {
        let before = bytes.load(SeqCst);
        http.get(path).await.json(200);
        bytes.load(SeqCst) - before
    };

    create_batch(&cluster, "s", 0..50).await;
    let mut small = Vec::new();
    for path in PATHS {
        small.push(cost(path).await);
    }
    assert!(small[0] > 1_000, "the gateway bypasses the relay");
    create_batch(&cluster, "s", 50..1_000).await;
    for (path, small) in PATHS.into_iter().zip(small) {
        // The gateway's own calls may overlap.
        let large = cost(path).await;
        assert!(large < 2 * small + 4_096, "{path} moved {small} bytes, and then {large}");
    }

    // E2B's API hides these, so the gateway must read past them.
    create_batch(&cluster, "e2b-volume-", 0..50).await;
    assert_eq!(column(&http.get("/v2/sandboxes?limit=1").await.json(200), "state"), ["running"]);
    let mut newest_first = all_pages(&http, "order=desc", 97).await;
    let ids: BTreeSet<_> = newest_first.iter().map(|found| found["sandboxID"].as_str().unwrap()).collect();
    assert_eq!((newest_first.len(), ids.len()), (1_000, 1_000));
    let number = |found: &Value| found["metadata"]["number"].as_str().unwrap().parse::<usize>().unwrap();
    assert!(newest_first[950..].iter().all(|found| number(found) < 50), "the first batch is not last");
    let since = newest_first[949]["startedAt"].as_str().unwrap();
    assert_eq!(all_pages(&http, &format!("startedAfter={since}"), 400).await, newest_first[..950]);
    newest_first.reverse();
    assert_eq!(all_pages(&http, "order=asc", 97).await, newest_first);
    for token in ["x", "1_NO", "_", "99999999999999999999_a"] {
        http.get(&format!("/v2/sandboxes?nextToken={token}")).await.json(400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_capacity_describes_the_most_urgent_agents_and_lists_have_pages() {
    let server_flags = vec!["--lost-after=3s".to_owned()];
    let options = ClusterOptions { nodes: 1, agents: 3, server_flags, ..Default::default() };
    let mut cluster = Cluster::start_with(options).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0).with_token(&cluster.create_token("viewer", v1::Role::Viewer, "").await);
    let cordon = v1::CordonAgentRequest { agent_id: "a1".to_owned(), ..Default::default() };
    cluster.client().cordon_agent(cordon).await.unwrap();
    cluster.kill_agent(2);
    let capacity = eventually("only a2 is lost", || async {
        let capacity = http.get("/v1/capacity?max_agents=2").await.json(200);
        let is_lost = capacity["lost_agent_count"] == 1 && capacity["agents"][0]["id"] == "a2";
        if is_lost { Ok(capacity) } else { Err(capacity.to_string()) }
    })
    .await;
    assert_eq!(column(&capacity["agents"], "id"), ["a2", "a1"]);
    assert_eq!(capacity["agent_count"], 3);
    assert_eq!(http.get("/v1/capacity").await.json(200)["agents"], json!([]));
    let summary = cluster.client().capacity_summary(1, v1::ReadOptions::default()).await.unwrap();
    assert_eq!((summary.agents.len(), summary.more_agents), (1, 2));

    for name in ["v0", "v1", "v2"] {
        gateways.http(0).post("/v1/volumes", &json!({"name": name, "size_bytes": 16 << 20})).await.json(201);
    }
    for (list, key, names) in [("agents", "id", ["a0", "a1", "a2"]), ("volumes", "name", ["v0", "v1", "v2"])]
    {
        assert_eq!(column(&http.get(&format!("/v1/{list}")).await.json(200)[list], key), names);
        let first = http.get(&format!("/v1/{list}?page_size=2")).await.json(200);
        assert_eq!(column(&first[list], key), names[..2]);
        let token = first["next_page_token"].as_str().unwrap();
        let last = http.get(&format!("/v1/{list}?page_size=2&page_token={token}")).await.json(200);
        assert_eq!(column(&last[list], key), names[2..]);
        assert_eq!(last["next_page_token"], "");
    }
}
