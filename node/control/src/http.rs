//! The HTTP port: `/metrics`, `/healthz`, `/readyz`.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State as Shared;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::serve::Listener;
use futures::FutureExt;
use sandkeeper_async::try_blocking;
use sandkeeper_control_consensus::raft::{RaftNode, ReadError};
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_control_ingress::bounds::{Bounds, Counters, Guarded, Ingress, Reserve, share_of_files};
use sandkeeper_control_leader::decider::QueueSender;
use sandkeeper_control_leader::sessions::Sessions;
use sandkeeper_control_log::storage::log::LogStore;
use sandkeeper_control_metrics::{Metrics, Sources};
use sandkeeper_control_settings::DEFAULT_UPLOAD_TIMEOUT;
use sandkeeper_telemetry::exposition;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The timeout of `/readyz`. Orchestrators use timeouts of a second or more.
const READY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after a stop the remaining connections are closed.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest request, with its headers. The pages take no input.
const MAX_REQUEST_BYTES: usize = 32 * 1024;
/// The most connections. A new one replaces the one that has been without a response for longest.
const MAX_CONNECTIONS: usize = 1_024;

/// The data sources of the pages.
#[derive(Clone)]
pub struct Pages {
    /// This node's member of the Raft group.
    pub raft: RaftNode,
    /// Its log.
    pub log: LogStore,
    /// The agents' sessions.
    pub sessions: Sessions,
    /// Commands that wait for the decider.
    pub queue: QueueSender,
    /// The metrics that are updated as events happen.
    pub metrics: Arc<Metrics>,
    /// How long a client may take to send a request.
    pub upload_timeout: Duration,
}

/// A listener whose connections are bounded in number, request size and time.
struct Bounded {
    listener: TcpListener,
    ingress: Ingress,
}

impl Bounded {
    fn new(listener: TcpListener, timeout: Duration, counters: Counters) -> Self {
        let bounds = Bounds {
            timeout,
            max_message_bytes: MAX_REQUEST_BYTES,
            stream_window: 0,
            untrusted_connections: share_of_files(8, MAX_CONNECTIONS),
        };
        Self { listener, ingress: Ingress::new(bounds, counters) }
    }
}

impl Listener for Bounded {
    type Io = Guarded<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (socket, address) = Listener::accept(&mut self.listener).await;
            if Reserve::HTTP.admits(&socket) {
                return (self.ingress.http_socket(socket), address);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Serves the HTTP port until `stop`.
///
/// # Errors
/// If accepting connections fails for good.
pub async fn serve(listener: TcpListener, pages: Pages, stop: CancellationToken) -> io::Result<()> {
    let listener = Bounded::new(listener, pages.upload_timeout, pages.metrics.ingress.clone());
    let routes = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .with_state(pages);
    let server = axum::serve(listener, routes).with_graceful_shutdown(stop.clone().cancelled_owned());
    let mut server = std::pin::pin!(server.into_future());
    tokio::select! {
        served = &mut server => return served,
        () = stop.cancelled() => {}
    }
    timeout(STOP_TIMEOUT, server).await.unwrap_or(Ok(()))
}

/// Serves the HTTP port until the guard is dropped, so that a node that is loading its data passes liveness probes.
///
/// # Errors
/// If the port can't be shared.
pub fn starting(listener: &TcpListener, threads: &Handle) -> io::Result<DropGuard> {
    const TEXT: &str = "this node is starting: loading its data\n";
    // Close each connection, so that the next request reaches the server that takes over the port.
    let once = || [(header::CONNECTION, "close")];
    let listener = std::net::TcpListener::from(listener.as_fd().try_clone_to_owned()?);
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    threads.spawn(async move {
        let listener =
            Bounded::new(TcpListener::from_std(listener)?, DEFAULT_UPLOAD_TIMEOUT, Counters::default());
        let routes = Router::new()
            .route("/healthz", get(async move || (once(), TEXT)))
            .fallback(async move || (StatusCode::SERVICE_UNAVAILABLE, once(), TEXT));
        tokio::select! {
            served = axum::serve(listener, routes).into_future() => served,
            () = stopped.cancelled() => Ok(()),
        }
    });
    Ok(stop.drop_guard())
}

async fn metrics(Shared(pages): Shared<Pages>, headers: HeaderMap) -> impl IntoResponse {
    // Scrapes run one at a time. The others wait here, where they hold no thread.
    static TURN: Semaphore = Semaphore::const_new(1);
    let status = pages.raft.status();
    let state = pages.raft.replica().state();
    let confirmed = pages.raft.read_index(Instant::now() + READY_TIMEOUT).await;
    let serves = matches!(confirmed, Ok(_) | Err(ReadError::Behind { .. }));
    // A scrape reads every agent and warm pool, which can take milliseconds.
    let turn = TURN.acquire().await;
    let scrape = move || {
        let _turn = turn;
        let sources = Sources {
            serves,
            status: &status,
            state: &state,
            sessions: pages.sessions.count(),
            busy_agents: pages.sessions.busy_count(),
            failing_transfers: pages.sessions.failing_transfers(),
            now: state.now(wall()),
            queue: pages.queue.len(),
            log: pages.log.stats(),
            log_unfinished: pages.log.unfinished_for().unwrap_or_default(),
            room: pages.raft.disk_space().room(),
        };
        pages.metrics.tls.compute(pages.raft.security());
        pages.metrics.scrape(&sources).map_err(|error| error.to_string())
    };
    let text = try_blocking(scrape).await.map_err(|error| error.to_string()).flatten();
    exposition::respond(&headers, text)
}

/// Checks that the process is alive and its Raft has not failed.
async fn healthz(Shared(pages): Shared<Pages>) -> (StatusCode, String) {
    match pages.raft.fatal().now_or_never() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

/// Checks that there is a leader, and that this node has applied what the leader had at the time of the request.
async fn readyz(Shared(pages): Shared<Pages>) -> (StatusCode, String) {
    if let Some(why) = pages.raft.outside() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"));
    }
    match pages.raft.read_index(Instant::now() + READY_TIMEOUT).await {
        Ok(view) => (StatusCode::OK, format!("ok, at revision {}\n", view.revision())),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn asked(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test]
    async fn a_starting_node_reports_it_and_hands_the_port_over() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let starts = starting(&listener, &Handle::current()).unwrap();
        assert!(asked(address, "/healthz").await.starts_with("HTTP/1.1 200 "));
        let ready = asked(address, "/readyz").await;
        assert!(ready.starts_with("HTTP/1.1 503 ") && ready.contains("loading its data"), "{ready}");
        drop(starts);
        // The startup server may accept one more connection before it stops.
        let accepted = async {
            loop {
                let _client = TcpStream::connect(address).await.unwrap();
                if timeout(Duration::from_millis(100), listener.accept()).await.is_ok() {
                    return;
                }
            }
        };
        timeout(Duration::from_secs(20), accepted).await.expect("the port is free again");
    }
}
