use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::connection::Connection;
use super::framing::tests::message;
use super::*;

const MIB: usize = 1024 * 1024;
const TIMEOUT: Duration = Duration::from_secs(10);
const SINGLE: &str = "/sandkeeper.v1.SandboxService/CreateSandbox";
const STREAM: &str = "/sandkeeper.v1.SandboxService/ExecSandbox";

fn ingress() -> Ingress {
    let bounds =
        Bounds { timeout: TIMEOUT, max_message_bytes: MIB, stream_window: MIB, untrusted_connections: 2 };
    Ingress::new(bounds, Counters::default())
}

/// Both ends of a request body.
struct Call {
    client: Option<mpsc::UnboundedSender<Result<Frame<Bytes>, Status>>>,
    body: Body,
}

impl Call {
    fn open(ingress: &Ingress, path: &str) -> Self {
        Self::open_on(ingress, path, None)
    }

    fn open_on(ingress: &Ingress, path: &str, connection: Option<&Arc<Connection>>) -> Self {
        let (client, frames) = mpsc::unbounded_channel();
        let body = Body::new(StreamBody::new(UnboundedReceiverStream::new(frames)));
        let mut request = Request::post(path).body(body).unwrap();
        if let Some(connection) = connection.cloned() {
            let info = sandkeeper_transport::ConnectionInfo::default();
            request.extensions_mut().insert(Accepted { info, connection, is_excess: false });
        }
        Self { client: Some(client), body: ingress.request(request).into_body() }
    }

    /// Sends `data`, and lets the node read it.
    async fn send(&self, data: &[u8]) {
        self.client.as_ref().unwrap().send(Ok(Frame::data(Bytes::copy_from_slice(data)))).unwrap();
        sleep(Duration::from_millis(1)).await;
    }

    fn is_open(&self) -> bool {
        !self.client.as_ref().unwrap().is_closed()
    }

    async fn next(&mut self) -> Result<Bytes, Status> {
        self.body.frame().await.unwrap().map(|frame| frame.into_data().unwrap())
    }

    async fn failure(&mut self) -> (Code, String) {
        let status = self.next().await.unwrap_err();
        (status.code(), status.get_details_error_info().map_or_default(|info| info.reason))
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_stalls_anywhere_times_out() {
    let (ingress, whole) = (ingress(), message(100));
    for (path, sent) in [(SINGLE, 0), (SINGLE, 3), (SINGLE, 50), (SINGLE, 105), (STREAM, 0), (STREAM, 50)] {
        let (began, mut call) = (Instant::now(), Call::open(&ingress, path));
        // A trickle does not extend the deadline.
        sleep(TIMEOUT / 2).await;
        call.send(&whole[..sent]).await;
        assert_eq!(call.failure().await, (Code::DeadlineExceeded, "UPLOAD_TIMEOUT".into()), "{path} {sent}");
        assert_eq!(began.elapsed().as_secs(), TIMEOUT.as_secs());
        assert!(!call.is_open());
    }
    assert_eq!(ingress.0.unfinished.total(), 0);
    assert_eq!(ingress.0.counters.uploads_timed_out.get(), 6);
}

#[tokio::test(start_paused = true)]
async fn each_message_of_a_stream_has_its_own_deadline_and_pauses_have_none() {
    let (ingress, whole) = (ingress(), message(100));
    let mut call = Call::open(&ingress, STREAM);
    call.send(&whole[..50]).await;
    for _ in 0..5 {
        sleep(TIMEOUT / 2).await;
        call.send(&[&whole[50..], &whole[..50]].concat()).await;
        assert_eq!(call.next().await.unwrap(), whole);
    }
    call.send(&whole[50..]).await;
    assert_eq!(call.next().await.unwrap(), whole);
    assert_eq!((ingress.0.unfinished.total(), ingress.0.unread.total()), (0, 0));
    sleep(10 * TIMEOUT).await;
    call.send(&whole[..1]).await;
    assert_eq!(call.failure().await.0, Code::DeadlineExceeded);
}

#[tokio::test(start_paused = true)]
async fn backpressure_does_not_count_against_the_client() {
    let (ingress, whole) = (ingress(), message(MIB));
    let connection = Connection::accept(&ingress.0);
    let mut calls = [(); 4].map(|()| Call::open_on(&ingress, STREAM, Some(&connection)));
    for call in &calls {
        call.send(&[&whole, &whole[..50]].concat()).await;
    }
    let mut blocked = Call::open_on(&ingress, SINGLE, Some(&connection));
    sleep(10 * TIMEOUT).await;
    assert!(blocked.is_open());
    for call in &mut calls {
        assert!(call.next().await.unwrap() == whole);
        call.send(&whole[50..]).await;
        assert!(call.next().await.unwrap() == whole);
    }
    assert_eq!(blocked.failure().await.0, Code::DeadlineExceeded);
}

#[tokio::test(start_paused = true)]
async fn a_full_budget_evicts_the_oldest_upload_and_serves_a_large_request() {
    let (ingress, whole) = (ingress(), message(MIB));
    let mut idle = Call::open(&ingress, STREAM);
    idle.send(&message(1)).await;
    let mut stalled = Vec::new();
    for _ in 0..70 {
        let call = Call::open(&ingress, SINGLE);
        call.send(&whole[..MIB]).await;
        stalled.push(call);
    }
    let mut honest = Call::open(&ingress, SINGLE);
    honest.send(&whole).await;
    honest.client = None;
    assert!(honest.next().await.unwrap() == whole);
    assert!(honest.body.frame().await.is_none());

    assert_eq!(stalled.iter().position(Call::is_open), Some(8));
    assert_eq!(stalled[0].failure().await, (Code::ResourceExhausted, "UPLOAD_EVICTED".into()));
    assert_eq!(idle.next().await.unwrap(), message(1));
    drop(stalled);
    assert_eq!(ingress.0.unfinished.total(), 0);
}

#[tokio::test(start_paused = true)]
async fn streams_that_nobody_reads_are_charged_for_their_windows_except_tunnels() {
    let (ingress, whole) = (ingress(), message(MIB - 5));
    let tunnel = Call::open(&ingress, "/sandkeeper.v1.AgentService/Tunnel");
    tunnel.send(&whole).await;
    let mut unread = Vec::new();
    // Each counts as 2 MiB of the 384.
    for _ in 0..193 {
        let call = Call::open(&ingress, STREAM);
        call.send(&whole).await;
        unread.push(call);
    }
    assert_eq!(unread.iter().position(Call::is_open), Some(1));
    assert_eq!(unread[0].failure().await.1, "UPLOAD_EVICTED");
    assert!(tunnel.is_open());
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_is_passed_through_after_its_first_message() {
    let ingress = ingress();
    let mut tunnel = Call::open(&ingress, "/sandkeeper.v1.AgentService/Tunnel");
    let bytes = [message(3), message(9)].concat();
    for piece in [&bytes[..10], &bytes[10..12], &bytes[12..]] {
        tunnel.send(piece).await;
        assert_eq!(tunnel.next().await.unwrap(), piece);
    }
    assert_eq!(ingress.0.unfinished.total(), 0);
}

#[tokio::test(start_paused = true)]
async fn malformed_bodies_end_at_once() {
    let ingress = ingress();
    let mut truncated = Call::open(&ingress, STREAM);
    truncated.send(&[message(1), vec![0]].concat()).await;
    truncated.client = None;
    assert_eq!(truncated.next().await.unwrap(), message(1));
    assert_eq!(truncated.next().await.unwrap(), vec![0], "tonic reports the truncation");
    assert!(truncated.body.frame().await.is_none());

    let mut health = Call::open(&ingress, "/grpc.health.v1.Health/Check");
    health.send(&message(MIB)[..5]).await;
    assert_eq!(health.failure().await.0, Code::OutOfRange);

    let mut endless = Call::open(&ingress, SINGLE);
    endless.send(&message(MIB).repeat(2)).await;
    endless.next().await.unwrap();
    assert_eq!(endless.failure().await.0, Code::OutOfRange);
}

fn connect(
    guard: impl FnOnce(DuplexStream) -> Guarded<DuplexStream>,
) -> (DuplexStream, Guarded<DuplexStream>) {
    let (client, server) = duplex(2 * MIB);
    (client, guard(server))
}

/// Reads until the socket fails, and returns how long that took.
async fn time_to_failure(socket: &mut Guarded<DuplexStream>) -> Duration {
    let began = Instant::now();
    socket.read_to_end(&mut Vec::new()).await.unwrap_err();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn an_http2_preface_has_a_deadline() {
    let ingress = ingress();
    let (mut client, mut server) = connect(ingress.grpc_sockets());
    client.write_all(b"PRI * HTTP/2.0").await.unwrap();
    assert_eq!(time_to_failure(&mut server).await, TIMEOUT);

    let (mut client, mut server) = connect(ingress.grpc_sockets());
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    assert!(tokio::time::timeout(10 * TIMEOUT, time_to_failure(&mut server)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_http1_request_has_a_deadline_and_a_size() {
    let ingress = ingress();
    let (mut client, mut server) = connect(|socket| ingress.http_socket(socket));
    server.write_all(b"a response").await.unwrap();
    sleep(2 * TIMEOUT).await;
    client.write_all(b"GET /").await.unwrap();
    assert_eq!(time_to_failure(&mut server).await, TIMEOUT);

    let (mut client, mut server) = connect(|socket| ingress.http_socket(socket));
    client.write_all(&vec![b'x'; MIB + 1]).await.unwrap();
    assert_eq!(time_to_failure(&mut server).await, Duration::ZERO);
}

#[tokio::test]
async fn only_the_oldest_untrusted_connection_is_evicted() {
    let ingress = ingress();
    let trusted = Connection::accept(&ingress.0);
    trusted.trust();
    let mut sockets = [(); 3].map(|()| connect(ingress.grpc_sockets()));
    let closed = sockets.each_mut().map(|(_, server)| server.read_u8().now_or_never().is_some());
    assert_eq!(closed, [true, false, false]);
    assert_eq!(ingress.0.untrusted.total(), 2);
    assert_eq!(ingress.0.counters.connections_dropped.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_connection_that_sends_much_counts_as_several() {
    let ingress = ingress();
    let (mut client, mut server) = connect(ingress.grpc_sockets());
    let send = async { while client.write_all(&[0; 1024]).await.is_ok() {} };
    let receive = async move {
        let mut received = 0;
        while let Ok(count) = server.read(&mut [0; 1024]).await {
            received += count;
        }
        received
    };
    assert_eq!(tokio::join!(send, receive).1, 128 * 1024);
    assert_eq!(ingress.0.counters.connections_dropped.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_namespace_that_fills_a_budget_evicts_only_its_own_calls() {
    let (ingress, whole) = (ingress(), message(MIB));
    let mut calls = Vec::new();
    for namespace in [None, Some("quiet")].into_iter().chain([Some("busy"); 70]) {
        let (client, frames) = mpsc::unbounded_channel();
        let body = Body::new(StreamBody::new(UnboundedReceiverStream::new(frames)));
        let request = ingress.request(Request::post(SINGLE).body(body).unwrap());
        if let Some(namespace) = namespace {
            charge_to(request.extensions(), &namespace.parse().unwrap());
        }
        let call = Call { client: Some(client), body: request.into_body() };
        call.send(&whole[..MIB]).await;
        calls.push(call);
    }
    assert_eq!(calls[..3].iter().map(Call::is_open).collect::<Vec<_>>(), [true, true, false]);
}
