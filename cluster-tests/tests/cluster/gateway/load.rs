//! What one namespace can hold with default settings.

use cluster_tests::{Cluster, ClusterOptions, LONG, Security, shell};
use futures::{StreamExt, stream};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use sandkeeper_client::v1;
use serde_json::json;
use test_ports::Ports;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::commands::Envd;
use super::harness::{Gateways, Http};

const COUNT: usize = 1_000;
/// How many commands or connections are being opened at a time.
const OPENING: usize = 16;

/// Accepts one request, and sends the headers of a response whose body is still to come.
async fn begin_response(listener: &TcpListener) -> TcpStream {
    let mut socket = BufReader::new(timeout(LONG, listener.accept()).await.unwrap().unwrap().0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(socket.read_line(&mut head).await.unwrap(), 0);
    }
    socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndo").await.unwrap();
    socket.into_inner()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a hard limit of 16,384 open files"]
async fn one_sandbox_holds_1000_commands_and_1000_previews_while_another_namespace_works() {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    assert!(files >= 16_384, "this test needs a hard limit of 16,384 open files, and has {files}");
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    let options = ClusterOptions { nodes: 1, agents: 1, security: Security::Secured, ..Default::default() };
    let mut cluster = Cluster::start_with(options).await;
    // On the host's network, the test can stand in for the sandbox's server.
    let ports = Ports::take(1);
    let (listener, port) = (TcpListener::bind(ports.socket(0)).await.unwrap(), ports.socket(0).port());
    cluster.cli(&format!("template create busy --port {port} --grace 0s -- exec sleep 600")).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let (http, sandbox) = (gateways.http(0), Envd::create(gateways.http(0), "busy").await);
    let gate = cluster.folder().join("gate");
    sandbox.start(&format!("mkfifo '{}'", gate.display())).await.1.error().await;

    let host = format!("{port}-{}.{}", sandbox.sandbox_id, gateways.domain(0));
    let requests = stream::iter(0..COUNT).map(async |_| {
        let request = http.request("GET", "/").header("host", &host).timeout(10 * LONG);
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200, "{:?}", response.text().await);
        response
    });
    let (previews, served): (Vec<_>, Vec<_>) = tokio::join!(
        requests.buffer_unordered(OPENING).collect(),
        stream::iter(0..COUNT).then(|_| begin_response(&listener)).collect()
    );
    // Each blocks until the FIFO has a writer.
    let script = format!("exec < '{}'", gate.display());
    let starts = stream::iter(0..COUNT).map(async |_| sandbox.start(&script).await.1);
    let commands: Vec<_> = starts.buffer_unordered(OPENING).collect().await;

    let token = cluster.create_token("other", v1::Role::User, "other").await;
    let web = v1::CreateSandboxRequest { namespace: "other".into(), ..shell("web", "sleep 600") };
    cluster.client_with_token(&token).create(web).await.unwrap();
    let other = Http::new(&gateways.url(0)).with_token(&token);
    let ran = other.post("/v1/sandboxes/web/exec", &json!({ "command": ["echo", "ok"] })).await;
    assert_eq!(ran.json(200)["stdout"], "ok\n");

    // All of them were still connected, and all resume at once.
    cluster.kill_agent(0);
    cluster.start_agent(0);
    for mut socket in served {
        socket.write_all(b"ne").await.unwrap();
    }
    for preview in previews {
        assert_eq!(preview.text().await.unwrap(), "done");
    }
    let _writer = pipe::OpenOptions::new().open_sender(&gate).unwrap();
    for mut command in commands {
        assert_eq!(command.event().await["end"]["exited"], true);
    }
    cluster.terminate_all().await;
}
