//! Requests succeed at any gateway, while it stops, and while the cluster does not respond.

use std::time::{Duration, Instant};

use cluster_tests::{Cluster, ClusterOptions, eventually, shell};
use futures::future::join_all;
use nix::sys::signal::Signal;
use sandkeeper_client::v1;
use serde_json::json;

use super::harness::Gateways;
use super::revocation::signature;
use super::ssh::harness::Person;

async fn cluster(agents: usize) -> Cluster {
    Cluster::start_with(ClusterOptions { nodes: 1, agents, ..ClusterOptions::default() }).await
}

/// Reads a stream until its letters, in lower case, contain `word`.
pub async fn read_until(stream: &mut reqwest::Response, word: &str) {
    let mut letters = String::new();
    while !letters.to_lowercase().contains(word) {
        let chunk = stream.chunk().await.unwrap().expect("the stream is open");
        letters.extend(chunk.into_iter().filter(u8::is_ascii_alphabetic).map(char::from));
    }
}

async fn begin_shutdown(gateways: &Gateways) {
    gateways.processes[0].as_ref().unwrap().signal(Signal::SIGTERM);
    eventually("the gateway is not ready", || async {
        let reply = gateways.http(0).get("/healthz").await;
        if reply.status == 503 { Ok(()) } else { Err(reply.text) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_url_works_at_a_gateway_that_has_not_seen_its_sandbox() {
    let security = cluster_tests::Security::Secured;
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, security, ..Default::default() }).await;
    let mut gateways = Gateways::start(&cluster, 3).await;
    gateways.write_token_file(2, &cluster.create_token("third", v1::Role::Gateway, "").await);
    gateways.restart(2).await;
    cluster.cli("create web --mode strong -- exec sleep 600").await;
    let id = gateways.http(0).get("/v1/sandboxes/web").await.json(200)["id"].take();
    let connect = format!("/sandboxes/{}/connect", id.as_str().unwrap());
    let file = cluster.folder().join("note").display().to_string();
    std::fs::write(&file, "note").unwrap();

    let other = gateways.http(1).without_token();
    for (name, role, namespace, issuer, revoked) in [
        ("ada", v1::Role::User, "default", 0, "ada"),
        ("ops", v1::Role::Operator, "", 0, "ops"),
        // This gateway has another token, and so another signing key.
        ("bob", v1::Role::User, "default", 2, "bob"),
        ("eve", v1::Role::User, "default", 2, "third"),
    ] {
        let http = gateways.http(issuer).with_token(&cluster.create_token(name, role, namespace).await);
        let access = http.post(&connect, &json!({})).await.json(200)["envdAccessToken"].take();
        let url =
            format!("/files?path={file}&signature={}", signature(&file, access.as_str().unwrap()).await);
        assert_eq!(other.get(&url).await.text, "note");
        cluster.revoke_token(revoked).await;
        assert_eq!(other.get(&url).await.status, 401);
    }

    let began = Instant::now();
    let wrong = join_all((0..5).map(|_| other.get("/files?path=a&signature=v1_wrong"))).await;
    assert!(wrong.iter().all(|reply| reply.status == 401), "{wrong:?}");
    assert!(began.elapsed() >= Duration::from_millis(500), "at most ten searches fail in a second");
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_gateway_serves_until_its_last_stream_ends() {
    let cluster = cluster(0).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.flags[0].push("--shutdown-timeout=1h".to_owned());
    gateways.restart(0).await;
    let http = gateways.http(0);
    let mut events = http.request("GET", "/v1/events").send().await.unwrap();
    begin_shutdown(&gateways).await;

    let reply = http.get("/v1/sandboxes").await;
    assert_eq!((reply.status, reply.header("connection")), (200, "close"));
    let create = v1::CreateSandboxRequest { wait_for_capacity: true, ..shell("afterwards", "true") };
    cluster.client().create(create).await.unwrap();
    read_until(&mut events, "afterwards").await;
    drop(events);
    assert_eq!(gateways.processes[0].take().unwrap().wait(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn a_stopping_gateway_lets_an_ssh_session_finish() {
    let cluster = cluster(1).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box --shutdown-timeout=1h").await;
    cluster.cli("template create box --network host -- sleep 600").await;
    let ada = Person::registered(&cluster, &gateways, "ada").await;
    let session = ada.spawn("", "echo ready; until [ -e go ]; do sleep 0.05; done; echo finished");
    session.prints("ready").await;
    begin_shutdown(&gateways).await;
    ada.run("touch go").await;
    session.prints("finished").await;
    assert_eq!(gateways.processes[0].take().unwrap().wait(), Some(0));
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_wait_for_the_cluster_until_the_deadline() {
    let mut cluster = cluster(0).await;
    let mut gateways = Gateways::start(&cluster, 2).await;
    // This is longer than the default of other clients.
    gateways.flags[1].push("--deadline=11s".to_owned());
    gateways.restart(1).await;
    cluster.kill_node(0);

    // More requests wait than the gateway looks up at once.
    let http = gateways.http(0);
    let (replies, ()) = tokio::join!(join_all((0..70).map(|_| http.get("/v1/sandboxes"))), async {
        assert!(matches!(gateways.http(1).get("/v1/sandboxes").await.status, 503 | 504));
        cluster.start_node(0);
    });
    assert!(replies.iter().all(|reply| reply.status == 200), "{replies:?}");
}
