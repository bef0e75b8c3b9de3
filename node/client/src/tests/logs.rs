//! Resuming log streams.

use sandkeeper_proto::v1::{StreamLogsRequest, StreamLogsResponse};
use tonic::Status;

use super::fake::Fake;
use crate::transport::connections::STEADY_HEARTBEATS;
use crate::{Client, LogStream};

fn chunk(data: &str, position: &str) -> StreamLogsResponse {
    StreamLogsResponse { data: data.into(), position: position.into(), gap: false }
}

fn stopped() -> Status {
    Status::unavailable("the node is stopping")
}

async fn open(fakes: &[&Fake]) -> LogStream {
    let client = Client::builder().servers(fakes.iter().map(|fake| &fake.address)).build().unwrap();
    client.logs(StreamLogsRequest::default()).await.unwrap()
}

async fn rest(logs: &mut LogStream) -> String {
    let mut all = Vec::new();
    while let Some(data) = logs.next().await.unwrap() {
        all.extend(data);
    }
    String::from_utf8(all).unwrap()
}

#[tokio::test]
async fn a_stream_resumes_past_a_server_that_ignores_the_position() {
    let (first, old, new) = (Fake::start().await, Fake::start().await, Fake::start().await);
    first.script().logs.push_back(vec![Ok(chunk("one ", "1")), Ok(chunk("", "")), Err(stopped())]);
    old.script().logs.push_back(vec![Ok(chunk("one two", ""))]);
    new.script().logs.push_back(vec![Ok(chunk("", "1")), Ok(chunk("two", "2"))]);
    let mut logs = open(&[&first, &old, &new]).await;
    assert_eq!((rest(&mut logs).await.as_str(), logs.gaps()), ("one two", 0));
    assert_eq!(new.script().log_requests[0].position, b"1");
}

#[tokio::test]
async fn a_stream_without_positions_fails_instead_of_repeating() {
    let fake = Fake::start().await;
    let hello = || vec![Ok(chunk("hello", "")), Err(stopped())];
    // The first stream breaks before any data, so it can start again.
    fake.script().logs.extend([vec![Ok(chunk("", "")), Err(stopped())], hello(), hello()]);
    let mut logs = open(&[&fake]).await;
    assert_eq!(logs.next().await.unwrap().unwrap(), b"hello");
    for _ in 0..2 {
        let error = logs.next().await.unwrap_err().to_string();
        assert!(error.contains("the node is stopping") && error.contains(&fake.address), "{error}");
    }
    assert_eq!(fake.script().log_requests.len(), 2);
}

#[tokio::test]
async fn a_gap_is_counted_and_a_refusal_ends_the_stream() {
    let fake = Fake::start().await;
    let gap = StreamLogsResponse { gap: true, ..chunk("", "7") };
    fake.script().logs.extend([vec![Ok(chunk("one", "1")), Err(stopped())], vec![Ok(gap), Err(stopped())]]);
    let mut logs = open(&[&fake]).await;
    assert_eq!((logs.next().await.unwrap().unwrap(), logs.gaps()), (b"one".to_vec(), 0));
    assert_eq!((logs.next().await.unwrap().unwrap(), logs.gaps()), (Vec::new(), 1));
    assert_eq!(logs.next().await.unwrap_err().code(), Some(tonic::Code::NotFound));
}

#[tokio::test]
async fn heartbeats_back_off_only_beyond_the_first_streams() {
    let fake = Fake::start().await;
    let client = Client::builder().servers([&fake.address]).build().unwrap();
    let open_idle = async |backs_off: bool, seconds: u64| {
        // The gap makes `next` return while the stream is idle.
        let mut heartbeats = vec![Ok(chunk("", "1")); 4];
        heartbeats.push(Ok(StreamLogsResponse { gap: true, ..chunk("", "2") }));
        fake.script().logs.push_back(heartbeats);
        let mut logs = client.logs(StreamLogsRequest::default()).await.unwrap();
        logs.next().await.unwrap();
        assert_eq!(fake.script().log_requests.pop().unwrap().heartbeat_backoff, backs_off);
        assert_eq!(logs.silence_limit().unwrap().as_secs(), seconds);
        logs
    };
    let mut streams = Vec::new();
    for _ in 0..STEADY_HEARTBEATS {
        streams.push(open_idle(false, 4).await);
    }
    open_idle(true, 11).await;
    drop(streams);
    open_idle(false, 4).await;
}
