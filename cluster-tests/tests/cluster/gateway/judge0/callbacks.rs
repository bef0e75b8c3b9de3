//! Callbacks, to servers on loopback.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, eventually};
use futures::FutureExt;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::{SUBMISSIONS, bash, start, submit};
use crate::gateway::continuity::read_until;
use crate::gateway::harness::{Gateways, IMAGE};

/// Returns the body of the next callback. `response` is a status, with optional headers.
async fn receive(listener: &TcpListener, response: &str) -> Value {
    let (mut stream, _) = timeout(Duration::from_mins(1), listener.accept()).await.unwrap().unwrap();
    let mut request = Vec::new();
    let body = loop {
        assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
        let text = String::from_utf8_lossy(&request);
        if let Some(body) = text.split_once("\r\n\r\n").and_then(|(_, body)| body.parse().ok()) {
            break body;
        }
    };
    assert!(request.starts_with(b"PUT /done?key=hidden "));
    let response = format!("HTTP/1.1 {response}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    stream.write_all(response.as_bytes()).await.unwrap();
    body
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn callbacks_are_tried_three_times_and_reach_only_allowed_hosts() {
    let mut containers = start().await;
    let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (allowed, forbidden) = (bind().await, bind().await);
    let url = |listener: &TcpListener| format!("http://{}/done?key=hidden", listener.local_addr().unwrap());
    containers.gateways.flags[0].push(format!("--judge0-callback-hosts={}", allowed.local_addr().unwrap()));
    containers.gateways.restart(0).await;
    let (gateways, http) = (&containers.gateways, containers.gateways.http(0));
    let submission = |listener| bash("echo hi", json!({ "callback_url": url(listener) }));
    assert_eq!(http.post(SUBMISSIONS, &submission(&forbidden)).await.status, 422);

    let token = submit(&http, &submission(&allowed)).await;
    let body = receive(&allowed, "500 Failed").await;
    assert_eq!(body["stdout"], "aGkK");
    assert_eq!(body, http.get(&format!("{SUBMISSIONS}/{token}?base64_encoded=true")).await.json(200));
    assert_eq!(receive(&allowed, "200 OK").await, body);

    let token = submit(&http, &submission(&allowed)).await;
    for _ in 0..3 {
        assert_eq!(
            receive(&allowed, &format!("307 Moved\r\nlocation: {}", url(&forbidden))).await["token"],
            token
        );
    }
    eventually("the gateway gives up", || async {
        let log = gateways.log(0);
        if log.contains("cannot deliver a Judge0 callback") { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(!gateways.log(0).contains("hidden"));
    assert!(allowed.accept().now_or_never().is_none() && forbidden.accept().now_or_never().is_none());
}

/// A cluster without agents, and three gateways. The last one does not allow the receiver.
struct Queue {
    gateways: Gateways,
    cluster: Cluster,
    receiver: TcpListener,
}

impl Queue {
    async fn start(server_flags: Vec<String>) -> Self {
        let options = ClusterOptions { nodes: 1, agents: 0, server_flags, ..ClusterOptions::default() };
        let cluster = Cluster::start_with(options).await;
        cluster.cli(&format!("template create judge --image {IMAGE} -- :pause")).await;
        let mut gateways = Gateways::prepare(&cluster, 3).await;
        let receiver = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let allowed = receiver.local_addr().unwrap().to_string();
        for (index, host) in [&allowed, &allowed, "other.test"].into_iter().enumerate() {
            gateways.flags[index].push(format!("--judge0-callback-hosts={host}"));
            gateways.restart(index).await;
        }
        Self { gateways, cluster, receiver }
    }

    async fn submit(&self) -> String {
        let url = format!("http://{}/done?key=hidden", self.receiver.local_addr().unwrap());
        submit(&self.gateways.http(0), &bash("true", json!({ "callback_url": url }))).await
    }

    /// A submission finishes when its sandbox is terminated.
    async fn finish(&self, token: &str) {
        let reply = self.gateways.http(2).delete(&format!("/v1/sandboxes/{token}")).await;
        assert!(reply.status < 300, "{reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_gateway_delivers_the_callback_of_a_killed_one() {
    let mut queue = Queue::start(Vec::new()).await;
    let (first, second) = (queue.submit().await, queue.submit().await);
    let mut events = queue.gateways.http(2).request("GET", "/v1/events").send().await.unwrap();
    queue.finish(&first).await;
    assert_eq!(receive(&queue.receiver, "200 OK").await["token"], first);
    read_until(&mut events, "callbackfinished").await;

    queue.gateways.kill(0);
    queue.gateways.kill(1);
    queue.finish(&second).await;
    queue.gateways.restart(2).await;
    let due = queue.cluster.client().list_job_callbacks("").await.unwrap().callbacks;
    assert_eq!(due.iter().map(|callback| &callback.job_id).collect::<Vec<_>>(), [&second]);
    assert!(queue.receiver.accept().now_or_never().is_none());
    queue.gateways.restart(1).await;
    assert_eq!(receive(&queue.receiver, "200 OK").await["token"], second);
}

#[tokio::test(flavor = "multi_thread")]
async fn callbacks_work_in_a_cluster_that_cannot_store_them() {
    let queue = Queue::start(vec!["--max-cluster-version=16".to_owned()]).await;
    let token = queue.submit().await;
    queue.finish(&token).await;
    assert_eq!(receive(&queue.receiver, "200 OK").await["token"], token);
}
