//! Stalled uploads take bounded memory and time on every port, and others are served meanwhile.

use std::collections::BTreeSet;
use std::future::poll_fn;

use cluster_tests::{
    Cluster, ClusterOptions, LONG, Raw, Refused, Security, by_name, eventually, http_get,
    peak_resident_bytes, resident_bytes, scrape, shell,
};
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use prost::Message;
use sandkeeper_client::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, Service, http};

const MIB: usize = 1024 * 1024;
const UPLOADS: usize = 600;
/// A busy machine needs this long to send enough for an eviction.
const UPLOAD_TIMEOUT: &str = "20s";
const DESCRIBE: &str = "/sandkeeper.internal.v1.PeerService/Describe";
const CREATE: &str = "/sandkeeper.v1.SandboxService/CreateSandbox";

/// A cluster, and the node whose memory is watched.
struct Target {
    cluster: Cluster,
    node: usize,
    pid: u32,
    resident: u64,
}

impl Target {
    async fn start(nodes: usize, security: Security, upload_timeout: &str) -> Self {
        let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files).unwrap();
        let cluster = Cluster::start_with(ClusterOptions {
            nodes,
            agents: 1,
            slots: 64,
            security,
            agent_flags: vec!["--runtime=simulated".into()],
            // The limits on concurrency and on the rate of creates would reject some uploads before they stall.
            server_flags: vec![
                format!("--upload-timeout={upload_timeout}"),
                "--user-concurrency=0".into(),
                "--user-create-rate=0".into(),
            ],
            ..ClusterOptions::default()
        })
        .await;
        let node = cluster.wait_leader().await;
        let pid = cluster.nodes[node].process.as_ref().unwrap().pid();
        Self { cluster, node, pid, resident: resident_bytes(pid) }
    }

    /// Creates a batch that nearly fills a log entry.
    async fn serves_a_large_request(&self) {
        let create = |number| v1::CreateSandboxRequest {
            envs: [("DATA".to_owned(), format!("{number}{}", "x".repeat(60_000)))].into(),
            ..shell(&format!("large-{number}"), "true")
        };
        let batch =
            v1::BatchCreateSandboxesRequest { creates: (0..11).map(create).collect(), ..Default::default() };
        assert_eq!(
            self.cluster.client_of(&[self.node]).batch_create(batch).await.unwrap().sandboxes.len(),
            11
        );
    }

    async fn wait_for_metric(&self, name: &str, least: usize) {
        eventually(&format!("{name} reaches {least}"), || async {
            let found = scrape(&self.cluster.nodes[self.node].http).await?[name];
            if found >= least as f64 { Ok(()) } else { Err(found.to_string()) }
        })
        .await;
    }

    /// Checks that the node evicts some uploads, serves others, and ends the rest at their deadline.
    async fn outlasts(&self, uploads: JoinSet<String>) {
        self.wait_for_metric("sandkeeper_uploads_evicted_total", 1).await;
        self.serves_a_large_request().await;
        let reasons: BTreeSet<_> = timeout(LONG, uploads.join_all()).await.unwrap().into_iter().collect();
        assert_eq!(Vec::from_iter(reasons), ["UPLOAD_EVICTED", "UPLOAD_TIMEOUT"]);
        self.assert_growth_is_bounded();
    }

    #[allow(clippy::print_stdout, reason = "`--nocapture` shows the measurement")]
    fn assert_growth_is_bounded(&self) {
        let grown = (peak_resident_bytes(self.pid) - self.resident) as usize / MIB;
        println!("the node grew by {grown} MiB");
        assert!(grown < 256);
    }
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// A message of 1 MiB without its last byte.
fn unfinished_message() -> Bytes {
    Bytes::from(framed(&vec![0; MIB])).slice(..MIB + 4)
}

/// Starts `count` calls that send `body` and then nothing. Each task returns the reason of its call's error.
fn stall(connections: &[Raw], count: usize, path: &'static str, body: &Bytes) -> JoinSet<String> {
    let call = |connection: &Raw| {
        let mut transport = connection.transport();
        let frames = stream::iter([Ok::<_, Status>(Frame::data(body.clone()))]).chain(stream::pending());
        let request = http::Request::post(path).header("content-type", "application/grpc");
        // On a busy machine, the default deadline would end a call before its body has arrived.
        let request = request.header("grpc-timeout", "10M");
        let request = request.body(Body::new(StreamBody::new(frames))).unwrap();
        async move {
            poll_fn(|cx| Service::<http::Request<Body>>::poll_ready(&mut transport, cx)).await.unwrap();
            let response = transport.call(request).await.unwrap();
            Refused::new(path, &Status::from_header_map(response.headers()).unwrap()).reason
        }
    };
    connections.iter().cycle().take(count).map(call).collect()
}

fn connect(count: usize, connection: impl FnMut() -> Raw) -> Vec<Raw> {
    std::iter::repeat_with(connection).take(count).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_connections_waits_for_a_paused_node() {
    let target = Target::start(1, Security::Open, "1m").await;
    let node = &target.cluster.nodes[0];
    target.cluster.pause_node(0);
    let burst = [&node.api, &node.peer, &node.http].repeat(UPLOADS).into_iter().map(TcpStream::connect);
    let connected = timeout(LONG, futures::future::try_join_all(burst)).await;
    target.cluster.resume_node(0);
    let mut sockets =
        connected.expect("the kernel queues every connection, if net.core.somaxconn allows 600").unwrap();
    let mut last = sockets.pop().unwrap();
    last.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    timeout(LONG, last.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_are_evicted_on_both_ports() {
    let target = Target::start(1, Security::Open, "1m").await;
    let node = &target.cluster.nodes[0];
    for (address, path) in [(&node.api, CREATE), (&node.peer, DESCRIBE)] {
        let mut uploads = stall(&connect(20, || Raw::new(address)), UPLOADS, path, &unfinished_message());
        assert_eq!(timeout(LONG, uploads.join_next()).await.unwrap().unwrap().unwrap(), "UPLOAD_EVICTED");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_times_out_on_both_ports() {
    let target = Target::start(1, Security::Open, "1s").await;
    let node = &target.cluster.nodes[0];
    for (address, path) in [(&node.api, CREATE), (&node.peer, DESCRIBE)] {
        let upload = stall(&[Raw::new(address)], 1, path, &unfinished_message());
        assert_eq!(timeout(LONG, upload.join_all()).await.unwrap(), ["UPLOAD_TIMEOUT"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long form of a default test"]
async fn uploads_on_a_connection_each_to_an_open_node() {
    let target = Target::start(1, Security::Open, UPLOAD_TIMEOUT).await;
    let connections = connect(UPLOADS, || target.cluster.raw(0));
    target.outlasts(stall(&connections, UPLOADS, CREATE, &unfinished_message())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long form of a default test"]
async fn uploads_of_a_user_to_a_secured_node() {
    let target = Target::start(1, Security::Secured, UPLOAD_TIMEOUT).await;
    let token = target.cluster.create_token("ci", v1::Role::User, "ci").await;
    let connections = connect(20, || target.cluster.api_with_token(0, &token).raw());
    target.outlasts(stall(&connections, UPLOADS, CREATE, &unfinished_message())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long form of a default test"]
async fn uploads_to_the_peer_port_of_the_leader() {
    let target = Target::start(3, Security::Open, UPLOAD_TIMEOUT).await;
    let connections = connect(20, || Raw::new(&target.cluster.nodes[target.node].peer));
    target.outlasts(stall(&connections, UPLOADS, DESCRIBE, &unfinished_message())).await;
    target.cluster.wait_identical().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn input_for_execs_that_wait_for_their_sandbox() {
    let target = Target::start(1, Security::Open, "1m").await;
    let waiting = v1::CreateSandboxRequest {
        wait_for_capacity: true,
        pool_ref: "empty".into(),
        ..shell("web", "true")
    };
    target.cluster.client().create(waiting).await.unwrap();
    let command = v1::ExecCommand { command: vec!["cat".into()], stdin: true, ..Default::default() };
    let task = v1::ExecTask::from(v1::exec_task::Task::Command(command));
    let start = v1::exec_sandbox_request::Message::Start(v1::ExecStart {
        r#ref: Some(by_name("web")),
        task: Some(task),
    });
    let input = v1::ExecInput { input: Some(v1::exec_input::Input::Stdin(vec![0; MIB / 16].into())) };
    let [start, input] = [start, v1::exec_sandbox_request::Message::Input(input)]
        .map(|message| framed(&v1::ExecSandboxRequest { message: Some(message) }.encode_to_vec()));
    let body = [start, input.repeat(20)].concat().into();
    let connections = connect(60, || target.cluster.raw(0));
    let _execs = stall(&connections, UPLOADS, "/sandkeeper.v1.SandboxService/ExecSandbox", &body);
    target.wait_for_metric("sandkeeper_uploads_evicted_total", UPLOADS - 128).await;
    target.serves_a_large_request().await;
    target.assert_growth_is_bounded();
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_to_the_http_port_and_prefaces_to_the_others() {
    let target = Target::start(1, Security::Open, "3s").await;
    let node = &target.cluster.nodes[0];
    let head = |bytes| format!("GET /healthz HTTP/1.1\r\nX: {}", "x".repeat(bytes));
    let mut beginnings = vec![(&node.http, head(30_000)); UPLOADS];
    beginnings.extend([
        (&node.http, head(100_000)),
        (&node.api, "PRI * ".into()),
        (&node.peer, "PRI * ".into()),
    ]);
    let mut sockets = Vec::new();
    for (address, beginning) in &beginnings {
        let mut socket = TcpStream::connect(address).await.unwrap();
        // The node may close the connection before an oversized head is written.
        let _ = socket.write_all(beginning.as_bytes()).await;
        sockets.push(socket);
    }
    assert_eq!(http_get(&node.http, "/readyz").await.unwrap().0, 200);
    for mut socket in sockets {
        // A reset is as good as a close.
        let _ =
            timeout(LONG, socket.read_to_end(&mut Vec::new())).await.expect("the node closes the connection");
    }
    target.wait_for_metric("sandkeeper_connections_dropped_total", beginnings.len()).await;
    target.assert_growth_is_bounded();
}
