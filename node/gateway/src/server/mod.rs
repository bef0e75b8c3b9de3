//! The HTTP listener: HTTP/1.1 with upgrades, HTTP/2, TLS and graceful shutdown.

mod connections;
mod request_body;
mod socket;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::response::Response;
use futures::StreamExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use sandkeeper_transport::tls::HttpsCertificate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

pub(crate) use self::connections::client_of;
use self::connections::{Connection, Connections, FIRST_REQUEST_TIMEOUT};
use self::socket::{Accepted, Socket};
use crate::config::DEFAULT_REQUESTS;
use crate::gateway::Gateway;
use crate::router::{HEALTH_PATH, Routes, holding};

/// The most headers of an HTTP/1 request.
const MAX_HEADERS: usize = 1_024;
/// The largest request line with its headers.
const MAX_HEADER_BYTES: u32 = 64 * 1024;
/// The unread bytes of one HTTP/2 request, and of a connection. A few stalled uploads must not block the others.
const STREAM_WINDOW: u32 = 512 * 1024;
const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;
/// The kernel probes a connection that has been silent for this long, so that vanished clients are noticed.
const TCP_KEEPALIVE: Duration = Duration::from_mins(1);
/// How long requests in progress may take to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// How long a closing connection without a request may take to send what it has buffered.
const LINGER: Duration = Duration::from_secs(1);
/// The pause after a failed accept. The usual cause, a lack of file descriptors, lasts a while.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The most characters of a path in the request log.
const LOGGED_PATH_CHARS: usize = 256;

impl Gateway {
    /// Serves HTTP on `listener`, or HTTPS if there is a `certificate`, until `stop` completes. Requests in progress then
    /// have 10 seconds to finish.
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
        // Idle connections are evicted, so a low limit for requests needs no low limit for connections.
        let limit = self.config().requests().max(DEFAULT_REQUESTS);
        let server = Server {
            gateway: self.clone(),
            routes: Routes::new(self),
            certificate,
            http: http(limit),
            limit,
        };
        tokio::select! {
            () = server.run(listener) => {}
            () = stop => {}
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
    builder.http1().max_buf_size(MAX_HEADER_BYTES as usize).header_read_timeout(None);
    // Some applications behind previews depend on the case of header names.
    builder.http1().max_headers(MAX_HEADERS).preserve_header_case(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(MAX_HEADER_BYTES)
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
    /// The most open connections.
    limit: usize,
}

impl Server {
    /// Boxed, so that the server is compiled in this crate and not in the binary.
    #[inline(never)]
    fn run(self, listener: TcpListener) -> BoxFuture<'static, ()> {
        Box::pin(Arc::new(self).accept(listener))
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let connections = Connections::new(self.limit).counted_in(self.gateway.metrics().connections.clone());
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
            let Some(place) = connections.admit(remote) else { continue };
            let (connection, server) = (place.connection(), Arc::clone(&self));
            let (evicted, accepted) = (connection.evicted.clone(), Accepted::new(stream, place));
            self.gateway.tasks().spawn(evicted.run_until_cancelled_owned(async move {
                server.handshake(accepted.socket().await, connection).await;
                server.gateway.stopping().run_until_cancelled(accepted.drain()).await;
            }));
        }
    }

    async fn handshake(&self, socket: Socket, connection: Arc<Connection>) {
        let Some(certificate) = &self.certificate else { return self.serve(socket, connection).await };
        let handshake = async { certificate.accept(socket.require_tls().await?).await };
        match self.gateway.stopping().run_until_cancelled(timeout(FIRST_REQUEST_TIMEOUT, handshake)).await {
            Some(Ok(Ok(stream))) => self.serve(stream, connection).await,
            Some(Ok(Err(error))) => {
                tracing::debug!(remote = %connection.remote, %error, "the TLS handshake failed")
            }
            Some(Err(_)) | None => {}
        }
    }

    async fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        connection: Arc<Connection>,
    ) {
        let (routes, of_requests) = (self.routes.clone(), Arc::clone(&connection));
        let service = service_fn(move |request| respond(routes.clone(), Arc::clone(&of_requests), request));
        let mut served = pin!(self.http.serve_connection_with_upgrades(TokioIo::new(stream), service));
        tokio::select! {
            // An error here is the client's: a reset, or a malformed request that hyper has responded to.
            _ = served.as_mut() => return,
            () = connection.expired() => {}
            () = self.gateway.stopping().cancelled() => {}
        }
        served.as_mut().graceful_shutdown();
        while timeout(LINGER, served.as_mut()).await.is_err() && connection.is_busy() {}
    }
}

/// Serves one request, and logs it without its headers and query, which may hold tokens.
async fn respond(
    routes: Routes,
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let (began, busy, remote) = (Instant::now(), connection.begin_request(), connection.remote);
    let method = request.method().clone();
    let path: String = request.uri().path().chars().take(LOGGED_PATH_CHARS).collect();
    let mut request = request_body::checked(request);
    request.extensions_mut().insert(ConnectInfo::<SocketAddr>(remote));
    let response = routes.serve(request).await;
    if path != HEALTH_PATH {
        let (status, micros) = (response.status().as_u16(), began.elapsed().as_micros() as u64);
        tracing::info!(target: "sandkeeper_gateway::requests", %remote, %method, path, status, micros, "request");
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        busy.keep();
        return Ok(response);
    }
    // The request is in progress for as long as the body of its response exists.
    Ok(holding(response, busy))
}
