//! Callbacks, to servers on loopback.

use std::time::Duration;

use cluster_tests::eventually;
use futures::FutureExt;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::{SUBMISSIONS, bash, start, submit};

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
