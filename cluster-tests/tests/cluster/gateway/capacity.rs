//! Namespaces share a gateway's requests, transfers and memory, and each limit names its setting.

use std::path::Path;

use cluster_tests::{Cluster, ClusterOptions, Process, command_of, eventually};
use sandkeeper_client::v1;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::harness::{Gateways, Http, Reply};
use super::server::{rest, send, status};

const CREATE: &str = "POST /v1/sandboxes";
const MIB: usize = 1 << 20;

/// Begins a request whose body never arrives. Status 100 shows that the gateway has admitted it.
async fn begin(gateways: &Gateways, token: &str, line: &str, length: usize) -> (String, TcpStream) {
    let head = format!(
        "{line} HTTP/1.1\r\nhost: a\r\nx-api-key: {token}\r\ncontent-length: {length}\r\nexpect: 100-continue\r\n\r\n"
    );
    let mut stream = send(gateways.address(0), &head).await;
    (status(&mut stream).await, stream)
}

/// Begins requests until one is refused.
async fn fill(gateways: &Gateways, token: &str, line: &str, length: usize) -> Vec<TcpStream> {
    let mut held = Vec::new();
    loop {
        let (status, stream) = begin(gateways, token, line, length).await;
        if status == "429" {
            return held;
        }
        assert!(status == "100" && held.len() < 32, "{status} after {} requests", held.len());
        held.push(stream);
    }
}

#[track_caller]
fn assert_limit(reply: &Reply, reason: &str, setting: &str) {
    assert_eq!(reply.json(429)["reason"], reason);
    assert!(reply.text.contains("namespace default") && reply.text.contains(setting), "{}", reply.text);
}

async fn start() -> (Cluster, Gateways, Http) {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.flags[0].extend(["--max-requests=16", "--max-body-memory=8MiB"].map(str::to_owned));
    gateways.restart(0).await;
    cluster.cli("create web --mode strong --grace 0s -- exec sleep 600").await;
    let http = gateways.http(0);
    (cluster, gateways, http)
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_share_requests_and_operators_have_a_reserve() {
    let (cluster, gateways, http) = start().await;
    let id = http.get("/v1/sandboxes/web").await.json(200)["id"].as_str().unwrap().to_owned();
    let access = http.get(&format!("/sandboxes/{id}")).await.json(200)["envdAccessToken"].clone();
    let mut held = vec![fill(&gateways, &gateways.token, CREATE, 2).await];
    assert_eq!(held[0].len(), 7);

    for path in ["/v1/events", "/v2/sandboxes", "/sandbox/status"] {
        assert_limit(&http.get(path).await, "TOO_MANY_REQUESTS", "max_requests");
    }
    let inside = |method, path, port| {
        let request = http.without_token().json_request(method, path, &json!({}));
        let request = request.header("e2b-sandbox-id", &id).header("e2b-sandbox-port", port);
        Reply::to(request.header("x-access-token", access.as_str().unwrap()))
    };
    assert_limit(&inside("GET", "/", "8000").await, "TOO_MANY_REQUESTS", "max_requests");
    let call = inside("POST", "/process.Process/List", "49983").await;
    assert!(call.json(429)["code"] == "resource_exhausted" && call.text.contains("max_requests"), "{call:?}");

    for (namespace, share) in [("a", 4), ("b", 2), ("c", 1), ("d", 0)] {
        let token = cluster.create_token(namespace, v1::Role::User, namespace).await;
        held.push(fill(&gateways, &token, CREATE, 2).await);
        assert_eq!(held.last().unwrap().len(), share, "{namespace}");
    }
    let operator = cluster.create_token("operator", v1::Role::Operator, "").await;
    http.with_token(&operator).get("/v1/sandboxes").await.json(200);

    drop(held);
    eventually("closed requests no longer count", || async {
        let reply = http.get("/v1/sandboxes").await;
        if reply.status == 200 { Ok(()) } else { Err(reply.text) }
    })
    .await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_output_and_transfers_are_bounded_for_each_namespace() {
    let (cluster, gateways, http) = start().await;
    let token = gateways.token.as_str();
    assert_eq!(begin(&gateways, token, CREATE, 2 * MIB + 1).await.0, "413");

    let bodies = fill(&gateways, token, CREATE, 2 * MIB).await;
    assert_eq!(bodies.len(), 2);
    let other = cluster.create_token("other", v1::Role::User, "other").await;
    let exec = async |script: &str| {
        http.post("/v1/sandboxes/web/exec", &json!({"command": ["sh", "-c", script]})).await
    };
    assert_eq!(exec("echo small").await.json(200)["stdout"], "small\n");
    assert_limit(&exec("head -c 500000 /dev/zero").await, "BODY_MEMORY_EXHAUSTED", "max_body_memory");
    // A body without a length counts as it arrives.
    let head =
        format!("{CREATE} HTTP/1.1\r\nhost: a\r\nx-api-key: {token}\r\ntransfer-encoding: chunked\r\n\r\n");
    let mut chunked = send(gateways.address(0), &head).await;
    chunked.write_all(format!("{MIB:x}\r\n{}", " ".repeat(MIB)).as_bytes()).await.unwrap();
    assert_eq!(status(&mut chunked).await, "429");
    assert_eq!(begin(&gateways, &other, CREATE, 2 * MIB).await.0, "100");

    let uploads = fill(&gateways, token, "PUT /v1/sandboxes/web/files?path=upload", 1).await;
    assert_eq!(uploads.len(), 2);
    assert_limit(
        &http.get("/v1/sandboxes/web/files?path=upload").await,
        "TOO_MANY_TRANSFERS",
        "max_requests",
    );
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_low_open_file_limit_bounds_requests_and_connections_and_is_named() {
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    let (usual, mut limited) = (gateways.command(0), command_of(Path::new("sh")));
    limited.args(["-c", "ulimit -n 128 && exec \"$0\" \"$@\""]).arg(usual.get_program());
    limited.args(usual.get_args()).envs(usual.get_envs().filter_map(|(name, value)| Some((name, value?))));
    gateways.processes[0] = Some(Process::start(limited, &cluster.folder().join("limited.log")));
    gateways.wait_ready(0).await;
    let mut held = fill(&gateways, &gateways.token, CREATE, 2).await;
    assert_limit(&gateways.http(0).get("/v1/sandboxes").await, "TOO_MANY_REQUESTS", "ulimit -n");

    // A connection is busy while its token is looked up.
    cluster.stop_node(0);
    let get = async |path: &str| {
        let head =
            format!("GET {path} HTTP/1.1\r\nhost: a\r\nx-api-key: skt_new\r\nconnection: close\r\n\r\n");
        send(gateways.address(0), &head).await
    };
    loop {
        held.push(get("/v1/sandboxes").await);
        let response = rest(&mut get("/healthz").await).await;
        if response.starts_with("HTTP/1.1 429") {
            assert!(response.contains("64 connections") && response.contains("ulimit -n"), "{response}");
            break;
        }
        assert!(response.starts_with("HTTP/1.1 200") && held.len() < 500, "{response}");
    }
}
