//! The monitoring port of an agent or a gateway: `/metrics`, `/healthz` and `/readyz` over plain HTTP.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::exposition;

/// The most connections. A new one replaces the oldest, so idle clients cannot lock a probe out.
const MAX_CONNECTIONS: usize = 64;
/// The time for a connection's only request and its response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest request, with its headers. The pages take no input.
const MAX_REQUEST_BYTES: usize = 32 * 1024;
/// The pause after a failed accept. The usual cause, a lack of file descriptors, lasts a while.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A server that has a monitoring port.
pub trait Monitored: Send + Sync + 'static {
    /// Whether the server can do its work, or why it cannot.
    fn ready(&self) -> impl Future<Output = Result<(), String>> + Send;

    /// Encodes the metrics as OpenMetrics, given the result of [`Self::ready`]. This may block. Calls do not overlap.
    fn scrape(&self, is_ready: bool) -> Result<String, fmt::Error>;
}

/// Serves a monitoring port until it is dropped.
#[derive(Debug)]
pub struct Endpoint {
    address: SocketAddr,
    _task: AbortOnDropHandle<()>,
}

struct Pages<M> {
    server: M,
    /// Scrapes wait here, where they hold no thread.
    turn: Arc<Semaphore>,
}

impl Endpoint {
    /// Listens at `address`.
    pub async fn start<M: Monitored>(address: SocketAddr, server: M) -> io::Result<Self> {
        let listener = sandkeeper_transport::bind(address).await?;
        let address = listener.local_addr()?;
        tracing::info!(%address, "serving metrics and health checks");
        let routes = Router::new()
            .route("/metrics", get(metrics::<M>))
            .route("/healthz", get(|| async { "ok\n" }))
            .route("/readyz", get(readyz::<M>))
            .with_state(Arc::new(Pages { server, turn: Arc::new(Semaphore::new(1)) }));
        Ok(Self { address, _task: AbortOnDropHandle::new(tokio::spawn(accept(listener, routes))) })
    }

    /// The address of the socket.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

async fn accept(listener: TcpListener, routes: Router) {
    let mut http = http1::Builder::new();
    http.keep_alive(false).half_close(true).header_read_timeout(None).max_buf_size(MAX_REQUEST_BYTES);
    let mut connections = VecDeque::<AbortOnDropHandle<()>>::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        connections.retain(|task| !task.is_finished());
        if connections.len() >= MAX_CONNECTIONS {
            connections.pop_front();
        }
        let served = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes.clone()));
        connections.push_back(AbortOnDropHandle::new(tokio::spawn(async move {
            // An error is the client's: a reset, or a malformed request that hyper has responded to.
            let _ = timeout(CONNECTION_TIMEOUT, served).await;
        })));
    }
}

async fn metrics<M: Monitored>(State(pages): State<Arc<Pages<M>>>, headers: HeaderMap) -> Response {
    let is_ready = pages.server.ready().await.is_ok();
    let turn = Arc::clone(&pages.turn).acquire_owned().await;
    let scrape = move || {
        let _turn = turn;
        pages.server.scrape(is_ready).map_err(|error| error.to_string())
    };
    exposition::respond(&headers, spawn_blocking(scrape).await.map_err(|error| error.to_string()).flatten())
}

async fn readyz<M: Monitored>(State(pages): State<Arc<Pages<M>>>) -> (StatusCode, String) {
    match pages.server.ready().await {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    struct Starting;

    impl Monitored for Starting {
        async fn ready(&self) -> Result<(), String> {
            Err("starting".to_owned())
        }

        fn scrape(&self, _: bool) -> Result<String, fmt::Error> {
            crate::metrics::encode(&Registry::default())
        }
    }

    async fn start() -> Endpoint {
        Endpoint::start("127.0.0.1:0".parse().unwrap(), Starting).await.unwrap()
    }

    async fn fetch(endpoint: &Endpoint, path: &str) -> String {
        let mut stream = TcpStream::connect(endpoint.address()).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn a_server_that_is_not_ready_is_healthy_and_has_metrics() {
        let endpoint = start().await;
        for (path, status, text) in [
            ("/healthz", 200, "ok\n"),
            ("/readyz", 503, "starting\n"),
            ("/metrics", 200, "\nprocess_cpu_seconds_total "),
            ("/metrics", 200, "\nsandkeeper_build_info{version="),
            ("/other", 404, ""),
        ] {
            let response = fetch(&endpoint, path).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
            assert!(response.contains(text), "{response}");
        }
    }

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest_at_the_limit() {
        let endpoint = start().await;
        let mut idle = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            idle.push(TcpStream::connect(endpoint.address()).await.unwrap());
        }
        assert!(fetch(&endpoint, "/healthz").await.starts_with("HTTP/1.1 200 "));
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0);
        idle[1].write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.unwrap();
        assert_eq!(idle[1].read(&mut [0]).await.unwrap(), 1);
    }
}
