//! Streams of creates: resending, failover and acknowledgements.

use std::time::Duration;

use sandkeeper_proto::v1;
use test_wait::eventually;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::fake::{Fake, StreamedOut, nobody};
use crate::{Client, ClientError, CreateStream};

fn create(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { name: name.into(), ..Default::default() }
}

fn client(servers: &[&str]) -> Client {
    Client::builder().servers(servers.iter().copied()).deadline(Duration::from_secs(20)).build().unwrap()
}

/// Sends `count` more creates and reads their responses. Returns the names in sequence order.
async fn exchange(stream: &mut CreateStream, count: u64) -> Vec<(u64, String)> {
    let mut names = Vec::new();
    for number in 0..count {
        let sequence = stream.send(create(&format!("s{number}"))).await.unwrap();
        let answer = stream.next().await.unwrap().unwrap();
        assert_eq!(answer.sequence, sequence);
        names.push((sequence, answer.result.unwrap().sandbox.unwrap().name));
    }
    names
}

/// The opens and the creates that a server received. A create is (sequence, acknowledged below).
fn got(fake: &Fake) -> (Vec<v1::OpenCreateStream>, Vec<(u64, u64)>) {
    let (mut opened, mut creates) = (Vec::new(), Vec::new());
    for message in &fake.script().streamed {
        match message {
            StreamedOut::Open(open) => opened.push(open.clone()),
            StreamedOut::Create(create) => creates.push((create.sequence, create.acknowledged_below)),
        }
    }
    (opened, creates)
}

#[tokio::test]
async fn a_broken_stream_resends_pending_creates_to_another_server() {
    let (dead, first, second) = (nobody().await, Fake::start().await, Fake::start().await);
    first.script().streams.push_back((3, Status::unavailable("stopping")));
    let mut stream = client(&[&dead, &first.address, &second.address]).create_stream("ns");
    let names = exchange(&mut stream, 5).await;
    assert_eq!(names.len(), 5);
    let (opened, creates) = got(&first);
    assert_eq!((opened[0].resume, opened[0].namespace.as_str()), (false, "ns"));
    assert_eq!(creates, [(1, 1), (2, 2), (3, 3), (4, 4)]);
    let (again, creates) = got(&second);
    assert_eq!((again[0].resume, again[0].acknowledged_below), (true, 4));
    assert_eq!(again[0].client_id, opened[0].client_id, "it is the same client");
    assert_eq!(creates, [(4, 4), (5, 5)], "what has its answer is not sent again");
}

#[tokio::test]
async fn no_more_is_sent_than_the_window_allows() {
    let fake = Fake::start().await;
    let (mut sender, mut answers) = client(&[&fake.address]).create_stream("").split();
    let sending = tokio::spawn(async move {
        let mut sent = 0;
        while sent < 100 && sender.send(create("s")).await.is_some() {
            sent += 1;
        }
        sent
    });
    let mut sequences = Vec::new();
    while let Some(answer) = answers.next().await {
        sequences.push(answer.unwrap().sequence);
    }
    assert_eq!(sending.await.unwrap(), 100);
    assert!(sequences.into_iter().eq(1..=100), "all are answered, and then the stream ends");
    let ahead = got(&fake).1.into_iter().map(|(sequence, below)| sequence - below).max();
    assert!(ahead < Some(8), "{ahead:?}");
}

/// The cluster retains disconnected clients for a long time, and has capacity for only a few.
#[tokio::test]
async fn a_finished_stream_is_closed_cleanly() {
    let fake = Fake::start().await;
    let mut stream = client(&[&fake.address]).create_stream("");
    exchange(&mut stream, 3).await;
    drop(stream);
    eventually("the stream ends", async || !fake.script().stream_ends.is_empty()).await;
    assert_eq!(fake.script().stream_ends, [true]);
}

fn forgotten() -> Status {
    let details = ErrorDetails::with_error_info("STREAM_FORGOTTEN", "sandkeeper", []);
    Status::with_error_details(Code::FailedPrecondition, "not known", details)
}

#[tokio::test]
async fn a_client_forgotten_with_a_create_in_flight_fails() {
    let fake = Fake::start().await;
    let mut stream = client(&[&fake.address]).create_stream("");
    fake.script().streams.push_back((2, Status::unavailable("stopping")));
    fake.script().streams.push_back((0, forgotten()));
    exchange(&mut stream, 2).await;
    // The third was sent in the first stream, so it may have been created.
    stream.send(create("third")).await.unwrap();
    let error = stream.next().await.unwrap().unwrap_err();
    assert_eq!(error.refusal().unwrap().reason.as_deref(), Some("STREAM_FORGOTTEN"), "{error}");
    assert!(stream.next().await.is_none(), "that was the end");
}

#[tokio::test]
async fn a_stream_may_be_idle_for_longer_than_a_create_may_take() {
    let fake = Fake::start().await;
    let deadline = Duration::from_secs(3);
    let client = Client::builder().servers([fake.address.as_str()]).deadline(deadline).build().unwrap();
    let mut stream = client.create_stream("");
    tokio::time::sleep(deadline + Duration::from_millis(100)).await;
    exchange(&mut stream, 1).await;
}

#[tokio::test]
async fn a_refused_open_is_reported() {
    let fake = Fake::start().await;
    fake.script().streams.push_back((0, Status::invalid_argument("namespace: no")));
    let mut stream = client(&[&fake.address]).create_stream("No");
    stream.send(create("s")).await.unwrap();
    let error = stream.next().await.unwrap().unwrap_err();
    assert_eq!(error.code(), Some(Code::InvalidArgument), "{error}");
}

#[tokio::test]
async fn a_stream_without_a_reachable_server_fails_at_the_deadline() {
    let dead = nobody().await;
    let builder = Client::builder().servers([dead.as_str()]).deadline(Duration::from_secs(2));
    let mut stream = builder.build().unwrap().create_stream("");
    stream.send(create("s")).await.unwrap();
    let error = stream.next().await.unwrap().unwrap_err();
    // The deadline may interrupt the last attempt, which then reports no cause.
    assert!(matches!(error, ClientError::Unreachable(_) | ClientError::Deadline { .. }), "{error}");
    assert!(stream.send(create("late")).await.is_none());
}
