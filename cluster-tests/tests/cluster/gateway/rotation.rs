//! What a gateway has issued and opened outlives rotations of the user's token and of its own.

use std::time::{Duration, Instant};

use cluster_tests::{Cluster, ClusterOptions, LONG, Security, eventually};
use reqwest::{RequestBuilder, Response, Upgraded};
use sandkeeper_client::{Code, v1};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::harness::{Gateways, Reply};
use super::revocation::{Targets, Use};
use crate::mcp::session::Session;

/// An overlap that has ended at once, but keeps open calls.
pub const BRIEF: Duration = Duration::from_millis(1);
/// Gateways and control nodes check each open connection again within this time.
pub const RECHECKED: Duration = Duration::from_secs(6);

/// Returns the new secret.
pub async fn rotate(cluster: &Cluster, name: &str, overlap: Duration) -> String {
    let request = v1::RotateTokenRequest {
        name: name.to_owned(),
        overlap: overlap.try_into().ok(),
        ..Default::default()
    };
    cluster.client().rotate_token(request).await.unwrap().token
}

pub async fn until_refused(cluster: &Cluster, secret: &str) {
    let client = cluster.client_with_token(secret);
    eventually("the old secret is refused", || async {
        match client.who_am_i().await {
            Err(error) if error.code() == Some(Code::Unauthenticated) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn assert_valid(uses: &[Use], when: &str) {
    for one in uses {
        assert_eq!(one.status().await, one.valid, "the {} {when}", one.what);
    }
}

async fn websocket(request: RequestBuilder) -> Upgraded {
    let response = request.header("connection", "upgrade").header("upgrade", "websocket").send().await;
    response.unwrap().upgrade().await.unwrap()
}

async fn echoes(socket: &mut Upgraded) -> bool {
    socket.write_u8(1).await.is_ok() && timeout(LONG, socket.read_u8()).await.unwrap().is_ok()
}

/// Two gateways with token files. Only a secured cluster has a secrets key, and can store their signing key.
async fn start(security: Security) -> (Cluster, Targets) {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, security, ..Default::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 2).await;
    for index in 0..2 {
        gateways.write_token_file(index, &gateways.own_token.clone());
        gateways.restart(index).await;
    }
    let targets = Targets::create(&cluster, gateways).await;
    (cluster, targets)
}

#[tokio::test(flavor = "multi_thread")]
async fn issued_credentials_follow_a_gateways_token_until_it_is_rotated_without_overlap() {
    let (cluster, mut targets) = start(Security::Secured).await;
    let (user, first) = (targets.gateways.token.clone(), targets.gateways.own_token.clone());
    // The first gateway issues with the key that released gateways derive from their secret.
    let key_file = cluster.folder().join("signing.key");
    std::fs::write(&key_file, &first).unwrap();
    targets.gateways.flags[0].push(format!("--signing-key-file={}", key_file.display()));
    targets.gateways.restart(0).await;
    targets.gateways.flags[0].pop();
    let issued = targets.obtain(&user).await;

    let second = rotate(&cluster, "gateway", 60 * LONG).await;
    targets.gateways.write_token_file(0, &second);
    targets.gateways.restart(0).await;
    assert_valid(&targets.obtain(&user).await, "at a gateway that has not switched").await;

    targets.gateways.kill(1);
    let third = rotate(&cluster, "gateway", BRIEF).await;
    until_refused(&cluster, &second).await;
    targets.gateways.write_token_file(1, &third);
    targets.gateways.restart(1).await;
    assert_valid(&issued, "after a restart with the new secret").await;

    // Whoever has a leaked secret can derive the key, so that must end too.
    let fourth = rotate(&cluster, "gateway", Duration::ZERO).await;
    for index in 0..2 {
        targets.gateways.reload_token(index, &fourth).await;
    }
    for one in &issued {
        assert_eq!(one.status().await, one.revoked, "{}", one.what);
    }
    assert_valid(&targets.obtain(&user).await, "with the new key").await;
    assert!(!targets.gateways.log(1).contains("skt_"));
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_connections_and_issued_credentials_outlive_the_overlap() {
    let (cluster, mut targets) = start(Security::Open).await;
    let (old, http) = (targets.gateways.token.clone(), targets.gateways.http(1));
    let file = cluster.folder().join("user.token");
    std::fs::write(&file, &old).unwrap();
    let mut model =
        Session::start(&cluster, &old, &format!("mcp --allow-host --token-file {}", file.display())).await;
    let issued = targets.obtain(&old).await;
    let again = |index: usize| issued[index].request.try_clone().unwrap().timeout(4 * LONG);
    let mut command = again(0).send().await.unwrap();
    assert!(command.chunk().await.unwrap().is_some());
    let with_secret = targets.request("GET", targets.port, "/").header("x-api-key", &old);
    let mut sockets = [websocket(again(1)).await, websocket(with_secret).await];

    let (new, own) = (rotate(&cluster, "tester", BRIEF).await, rotate(&cluster, "gateway", BRIEF).await);
    std::fs::write(&file, &new).unwrap();
    until_refused(&cluster, &targets.gateways.own_token).await;
    targets.gateways.reload_token(1, &own).await;
    assert_eq!(http.get("/v1/sandboxes").await.status, 401);
    let refused = Instant::now();
    while refused.elapsed() < RECHECKED {
        sleep(RECHECKED / 20).await;
        for (index, socket) in sockets.iter_mut().enumerate() {
            assert!(echoes(socket).await, "WebSocket {index} was closed");
        }
    }
    assert_valid(&issued, "after the overlap").await;
    assert_eq!(http.get("/v2/").await.status, 401);
    assert_eq!(http.with_token(&new).get("/v2/").await.status, 200);
    assert_eq!(model.call("list_sandboxes", json!({})).await["sandboxes"][0]["name"], "web");
    while let Ok(chunk) = timeout(BRIEF, command.chunk()).await {
        assert!(chunk.unwrap().is_some(), "the command's stream has ended");
    }

    cluster.revoke_token("tester").await;
    for mut socket in sockets {
        assert!(timeout(LONG, socket.read_u8()).await.expect("a revocation ends the WebSocket").is_err());
    }
    cluster.terminate_all().await;
}

async fn read_until(response: &mut Response, wanted: &str) {
    let mut text = String::new();
    while !text.contains(wanted) {
        let Ok(Some(chunk)) = response.chunk().await else {
            panic!("the stream ended before {wanted}: {text}")
        };
        text += &String::from_utf8_lossy(&chunk);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_and_job_waits_resume_after_the_overlap() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let (http, signal) = (gateways.http(0), cluster.folder().join("signal"));
    let script = format!("echo before; until [ -e {} ]; do sleep 0.1; done; echo after", signal.display());
    cluster.cli(&format!("create web --mode strong -- {script}; exec sleep 600")).await;
    let open = |path: &str| http.request("GET", path).timeout(4 * LONG).send();
    let mut logs = open("/v1/sandboxes/web/logs?follow=true").await.unwrap();
    let mut events = open("/v1/events").await.unwrap();
    read_until(&mut logs, "before").await;
    let job = json!({"command": script, "time_limit": 600, "network": "host"});
    let job = tokio::spawn(Reply::to(
        http.json_request("POST", "/sandbox/reserve?wait=true", &job).timeout(4 * LONG),
    ));
    eventually("the job runs", || async {
        let counts = http.get("/sandbox/status").await.json(200);
        if counts["processing_count"] == 1 { Ok(()) } else { Err(counts.to_string()) }
    })
    .await;

    let new = rotate(&cluster, "tester", BRIEF).await;
    until_refused(&cluster, &gateways.token).await;
    cluster.kill_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
    std::fs::write(&signal, "").unwrap();
    cluster.cli("create latecomer -- exec sleep 600").await;
    read_until(&mut logs, "after").await;
    read_until(&mut events, "latecomer").await;
    assert_eq!(job.await.unwrap().json(200)["stdout"], "before\nafter\n");

    // Only a gateway can continue a request, only with reads, and not after a rotation without overlap.
    let by = |voucher: &str| {
        cluster.client_with_token(&gateways.token).continued_by(&cluster.client_with_token(voucher))
    };
    let (continued, refused) = (by(&gateways.own_token), Some(Code::Unauthenticated));
    continued.who_am_i().await.unwrap();
    assert_eq!(by(&new).who_am_i().await.unwrap_err().code(), refused);
    assert_eq!(continued.delete_job(v1::DeleteJobRequest::default()).await.unwrap_err().code(), refused);
    rotate(&cluster, "tester", Duration::ZERO).await;
    assert_eq!(continued.who_am_i().await.unwrap_err().code(), refused);
    read_until(&mut events, "UNAUTHENTICATED").await;
    cluster.terminate_all().await;
}
