//! The HTTP listener: HTTP/1.1 with upgrades, HTTP/2, TLS and graceful shutdown.

mod connections;
mod monitor;
mod request_head;
#[cfg(test)]
mod reset_tests;
mod router;
mod socket;
mod unread_body;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::http::header::CONNECTION;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use sandkeeper_client::Reason;
use sandkeeper_transport::tls::HttpsCertificate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::connections::{Connection, Connections, FIRST_REQUEST_TIMEOUT};
pub use self::monitor::Monitor;
use self::request_head::Explained;
use self::router::{HEALTH_PATH, Routes, holding};
use self::socket::{Accepted, Socket};
use crate::config::Limit;
use crate::error::ApiError;
use crate::gateway::Gateway;

/// For this many connections, one more is accepted beyond the limit, only to report that limit to its client.
const CONNECTIONS_PER_REFUSAL: usize = 16;
/// The unread bytes of one HTTP/2 request, and of a connection. A few stalled uploads must not block the others.
const STREAM_WINDOW: u32 = 3 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 8 * STREAM_WINDOW;
/// The kernel probes a connection that has been silent for this long, so that vanished clients are noticed.
const TCP_KEEPALIVE: Duration = Duration::from_mins(1);
/// How long requests in progress may take to finish after the listener has closed.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// How long a closing connection without a request may take to send what it has buffered.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed accept. The usual cause, a lack of file descriptors, lasts a while.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The most characters of a path in the request log.
const LOGGED_PATH_CHARS: usize = 256;

impl Gateway {
    /// Serves HTTP on `listener`, or HTTPS if there is a `certificate`, until `stop` completes. The gateway then reports
    /// that it is not ready, and serves until it is idle or [`Config::shutdown_timeout`](crate::Config::shutdown_timeout) has
    /// passed. Streams end then, and other requests have 10 more seconds.
    pub async fn serve(
        &self,
        listener: TcpListener,
        certificate: Option<HttpsCertificate>,
        stop: impl Future<Output = ()>,
    ) {
        if let Some(certificate) = &certificate {
            self.tasks().spawn(
                self.stopping().clone().run_until_cancelled_owned(certificate.clone().keep_reloading()),
            );
        }
        let http = http(self.config().connections().size);
        let server = Server { gateway: self.clone(), routes: Routes::new(self), certificate, http };
        let drained = async {
            stop.await;
            self.in_progress().close();
            if timeout(self.config().shutdown_timeout, self.in_progress().wait()).await.is_err() {
                tracing::info!(
                    open = self.in_progress().len(),
                    "the shutdown timeout has passed; ending streams"
                );
            }
        };
        // The listener keeps accepting during the drain, and closes when that ends.
        tokio::select! {
            () = server.run(listener) => {}
            () = drained => {}
        }
        self.stopping().cancel();
        self.tasks().close();
        if timeout(SHUTDOWN_GRACE, self.tasks().wait()).await.is_err() {
            tracing::warn!(tasks = self.tasks().len(), "requests did not finish in time, and are aborted");
        }
    }
}

/// An HTTP/2 client waits silently at `max_streams`, so that must exceed a namespace's share of the requests.
fn http(max_streams: usize) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    // `Connection::expired` bounds the wait for headers, for both versions of HTTP.
    builder.http1().max_buf_size(request_head::MAX_BYTES).header_read_timeout(None);
    // Some applications behind previews depend on the case of header names.
    builder.http1().max_headers(request_head::MAX_HEADERS).preserve_header_case(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(request_head::MAX_HTTP2_BYTES)
        .max_concurrent_streams(max_streams as u32)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    builder
}

struct Server {
    gateway: Gateway,
    routes: Routes,
    certificate: Option<HttpsCertificate>,
    http: Builder<TokioExecutor>,
}

impl Server {
    /// Boxed, so that the server is compiled in this crate and not in the binary.
    #[inline(never)]
    fn run(self, listener: TcpListener) -> BoxFuture<'static, ()> {
        Box::pin(Arc::new(self).accept(listener))
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let Limit { size: limit, remedy } = self.gateway.config().connections();
        let connections = Connections::new(limit).counted_in(self.gateway.metrics().connections.clone());
        let refused = Connections::new(limit.div_ceil(CONNECTIONS_PER_REFUSAL));
        let message =
            format!("the limit of {limit} connections of this gateway is reached; close some, or {remedy}");
        let full = ApiError::limit(Reason::TooManyConnections, message);
        let mut incoming = sandkeeper_transport::incoming(listener).with_keepalive(Some(TCP_KEEPALIVE));
        while let Some(accepted) = incoming.next().await {
            let stream = match accepted {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    connections.evict_idle();
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let Ok(remote) = stream.peer_addr() else { continue };
            // A connection beyond the limit gets one error response, as long as `refused` has capacity for it.
            let admitted = connections.admit(remote);
            let refusal = admitted.is_none().then(|| full.clone());
            let Some(slot) = admitted.or_else(|| refused.admit(remote)) else { continue };
            let connection = slot.connection();
            let server = Arc::clone(&self);
            let evicted = connection.evicted.clone();
            let accepted = Accepted::new(stream, slot);
            self.gateway.tasks().spawn(evicted.run_until_cancelled_owned(async move {
                server.handshake(accepted.socket().await, connection, refusal).await;
                server.gateway.stopping().run_until_cancelled(accepted.drain()).await;
            }));
        }
    }

    async fn handshake(&self, socket: Socket, connection: Arc<Connection>, refusal: Option<ApiError>) {
        let Some(certificate) = &self.certificate else {
            return self.serve(socket, connection, refusal).await;
        };
        let handshake = async { certificate.accept(socket.require_tls().await?).await };
        match self.gateway.stopping().run_until_cancelled(timeout(FIRST_REQUEST_TIMEOUT, handshake)).await {
            Some(Ok(Ok(stream))) => self.serve(stream, connection, refusal).await,
            Some(Ok(Err(error))) => {
                tracing::debug!(remote = %connection.remote, %error, "the TLS handshake failed")
            }
            Some(Err(_)) | None => {}
        }
    }

    /// With a `refusal`, that is the response to the first request, and the connection is then closed.
    async fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        connection: Arc<Connection>,
        refusal: Option<ApiError>,
    ) {
        let routes = self.routes.clone();
        let for_requests = Arc::clone(&connection);
        let has_refused = CancellationToken::new();
        let refusal = refusal.map(|error| (error, has_refused.clone()));
        let service = service_fn(move |request| {
            let refusal = refusal.as_ref().map(|(error, has_refused)| {
                has_refused.cancel();
                error.clone()
            });
            respond(routes.clone(), Arc::clone(&for_requests), request, refusal)
        });
        let stream = Explained::new(stream, Arc::clone(&connection));
        let mut served = pin!(self.http.serve_connection_with_upgrades(TokioIo::new(stream), service));
        tokio::select! {
            // An error here is the client's: a reset, or a malformed request that hyper has responded to.
            _ = served.as_mut() => return,
            () = connection.expired() => {}
            () = has_refused.cancelled() => {}
            () = self.gateway.stopping().cancelled() => {}
        }
        served.as_mut().graceful_shutdown();
        while timeout(FLUSH_TIMEOUT, served.as_mut()).await.is_err() && connection.is_busy() {}
    }
}

/// Serves one request, and logs it without its headers and query, which may hold tokens.
async fn respond(
    routes: Routes,
    connection: Arc<Connection>,
    request: Request<Incoming>,
    refusal: Option<ApiError>,
) -> Result<Response, !> {
    let began = Instant::now();
    let busy = connection.begin_request();
    let remote = connection.remote;
    let method = request.method().clone();
    let path: String = request.uri().path().chars().take(LOGGED_PATH_CHARS).collect();
    let mut request = request.map(axum::body::Body::new);
    request.extensions_mut().insert(ConnectInfo::<SocketAddr>(remote));
    let response = match refusal.or_else(|| request_head::check(&request)) {
        // hyper removes the header in HTTP/2.
        Some(error) => ([(CONNECTION, "close")], error).into_response(),
        None => routes.serve(request).await,
    };
    if path != HEALTH_PATH {
        let status = response.status().as_u16();
        let micros = began.elapsed().as_micros() as u64;
        tracing::info!(target: "sandkeeper_gateway::requests", %remote, %method, path, status, micros, "request");
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        busy.keep();
        return Ok(response);
    }
    // The request is in progress for as long as the body of its response exists.
    Ok(holding(response, busy))
}
