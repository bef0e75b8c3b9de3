//! Calls that are cancelled or too large fail alone, with the right error.

use cluster_tests::{Cluster, ClusterOptions, LONG, Refused, by_name, refused, shell};
use futures::{StreamExt, stream};
use sandkeeper_client::{Code, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Streaming;

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;

const OVERSIZED: usize = 2 << 20;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Reads frames until one of type `wanted` arrives.
async fn expect_frame(socket: &mut TcpStream, wanted: u8) {
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).await.expect("the connection stays open");
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        socket.read_exact(&mut payload).await.unwrap();
        assert_ne!(head[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
        if head[3] == wanted {
            return;
        }
    }
}

/// Raw frames make sure that every call is sent before it is cancelled.
#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_cancelled_while_a_node_is_paused_leave_their_connection_open() {
    let options = ClusterOptions { nodes: 1, agents: 0, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    for address in [&cluster.nodes[0].api, &cluster.nodes[0].peer] {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame(SETTINGS, 0, 0, &[])[..]].concat();
        socket.write_all(&preface).await.unwrap();
        timeout(LONG, expect_frame(&mut socket, SETTINGS)).await.unwrap();

        // POST http /, from HPACK's static table. The flag is END_HEADERS, and the error code is CANCEL.
        let call = |id| [frame(HEADERS, 4, id, &[0x83, 0x86, 0x84]), frame(RST_STREAM, 0, id, &[0, 0, 0, 8])];
        let calls: Vec<u8> = (0..2_000).flat_map(|number| call(2 * number + 1).concat()).collect();
        cluster.pause_node(0);
        socket.write_all(&[calls, frame(PING, 0, 0, &[0; 8])].concat()).await.unwrap();
        cluster.resume_node(0);
        timeout(LONG, expect_frame(&mut socket, PING)).await.unwrap();
    }
}

#[track_caller]
fn assert_too_large(refused: &Refused) {
    refused.is(Code::ResourceExhausted, "REQUEST_TOO_LARGE").tells("limit_bytes", "1114112");
    assert!(!refused.retry, "{refused:?}");
}

async fn last_error<T>(what: &str, mut responses: Streaming<T>) -> Refused {
    loop {
        match timeout(LONG, responses.message()).await.unwrap() {
            Ok(response) => assert!(response.is_some(), "{what} ended without an error"),
            Err(status) => return Refused::new(what, &status),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_message_is_resource_exhausted_in_every_kind_of_call() {
    let options = ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    let (node, huge) = (cluster.raw(0), "x".repeat(OVERSIZED));

    let create = v1::CreateSandboxRequest { image: huge.clone(), ..shell("huge", "true") };
    assert_too_large(&refused("a create", node.sandboxes().create_sandbox(create.clone()).await));

    // The client retries other RESOURCE_EXHAUSTED errors of a watch until its deadline.
    let filter = v1::EventFilter { name: huge.clone(), ..Default::default() };
    let error = cluster.client().watch(1, filter).next().await.unwrap_err();
    assert_eq!(error.code(), Some(Code::ResourceExhausted), "{error}");

    let open = |client_id: &str| v1::CreateSandboxesRequest {
        message: Some(v1::create_sandboxes_request::Message::Open(v1::OpenCreateStream {
            client_id: client_id.to_owned(),
            ..Default::default()
        })),
    };
    for messages in [vec![open(&huge)], vec![open("6f1c1c0e-5b1d-4c7e-9a39-0c2f4f6f8a11"), open(&huge)]] {
        let messages = stream::iter(messages).chain(stream::pending());
        assert_too_large(&match node.sandboxes().create_sandboxes(messages).await {
            Ok(responses) => last_error("a create stream", responses.into_inner()).await,
            Err(status) => Refused::new("a create stream", &status),
        });
    }

    cluster.client().create(shell("web", "sleep 600")).await.unwrap();
    let exec = |message| v1::ExecSandboxRequest { message: Some(message) };
    let command = v1::ExecCommand { command: vec!["sleep".into(), "600".into()], ..Default::default() };
    let task = v1::ExecTask::from(v1::exec_task::Task::Command(command));
    let start = v1::ExecStart { r#ref: Some(by_name("web")), task: Some(task) };
    let input = v1::ExecInput { input: Some(v1::exec_input::Input::Stdin(huge.into_bytes().into())) };
    let messages = [
        exec(v1::exec_sandbox_request::Message::Start(start)),
        exec(v1::exec_sandbox_request::Message::Input(input)),
    ];
    let responses = node.sandboxes().exec_sandbox(stream::iter(messages).chain(stream::pending())).await;
    assert_too_large(&last_error("an exec", responses.unwrap().into_inner()).await);
    cluster.terminate_all().await;
}
