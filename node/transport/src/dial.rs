//! Outgoing connections.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Error};
use tower::ServiceExt as _;

use crate::coalescing::CoalescingSocket;
use crate::resets::{MAX_STREAM_ERRORS, REMEMBERED_RESETS};

/// A simulator's replacement for outgoing connections without TLS.
pub trait Network: Sync {
    /// A channel that connects on first use and reconnects after each loss.
    fn channel(&self, endpoint: &Endpoint, connect_timeout: Duration) -> Channel;

    /// Connects to `address`, and closes the connection.
    fn probe<'a>(&self, address: &'a str) -> BoxFuture<'a, io::Result<()>>;
}

static SIMULATED: OnceLock<&dyn Network> = OnceLock::new();

/// From now on, this process connects through `network`. Only the first call has an effect.
pub fn dial_through(network: &'static dyn Network) {
    SIMULATED.get_or_init(|| network);
}

/// HTTP/2 pings, which detect a peer that has gone silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// How long a connection may be silent before it is pinged.
    pub interval: Duration,
    /// How long a ping may go unanswered before the connection is closed.
    pub timeout: Duration,
}

/// The source port of a channel's newest connection. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SourcePort(Arc<AtomicU16>);

impl SourcePort {
    /// `None` before the first connection, and in a simulation.
    pub fn get(&self) -> Option<u16> {
        Some(self.0.load(Ordering::Relaxed)).filter(|port| *port != 0)
    }

    pub(crate) fn record(&self, socket: &TcpStream) {
        self.0.store(socket.local_addr().map_or(0, |address| address.port()), Ordering::Relaxed);
    }
}

/// The gRPC endpoint at `address` (`host:port`), pinged even while idle.
///
/// # Errors
/// If `address` is not a valid URI authority.
pub fn endpoint(address: &str, keepalive: Keepalive) -> Result<Endpoint, Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .http2_max_concurrent_reset_streams(REMEMBERED_RESETS)
        .http2_max_local_error_reset_streams(MAX_STREAM_ERRORS)
        .http2_keep_alive_interval(keepalive.interval)
        .keep_alive_timeout(keepalive.timeout)
        .keep_alive_while_idle(true))
}

/// A channel over [`CoalescingSocket`]s that connects on first use and reconnects after each loss.
///
/// The TCP options and the connect timeout of `endpoint` are not used: tonic would not report that timeout as a
/// `ConnectError`.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn connect_lazy(endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
    connect_lazy_from(endpoint, connect_timeout, SourcePort::default())
}

/// Like [`connect_lazy`], and records each connection in `port`.
pub(crate) fn connect_lazy_from(endpoint: &Endpoint, connect_timeout: Duration, port: SourcePort) -> Channel {
    if let Some(network) = SIMULATED.get() {
        return network.channel(endpoint, connect_timeout);
    }
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    let coalescing = move |socket: TokioIo<TcpStream>| {
        port.record(socket.inner());
        TokioIo::new(CoalescingSocket::new(socket.into_inner()))
    };
    endpoint.connect_with_connector_lazy(connector.map_response(coalescing))
}

/// Like [`connect_lazy`], but each message is written straight to the socket. For Raft, which batches by itself.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn connect_lazy_direct(endpoint: Endpoint, connect_timeout: Duration) -> Channel {
    if let Some(network) = SIMULATED.get() {
        return network.channel(&endpoint, connect_timeout);
    }
    endpoint.connect_timeout(connect_timeout).tcp_nodelay(true).connect_lazy()
}

/// Whether the host at `address` actively refuses a connection within `limit`. Silence is not a refusal.
pub async fn refuses_connections(address: &str, limit: Duration) -> bool {
    matches!(timeout(limit, probe(address)).await, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Whether the host at `address` neither accepts nor refuses a connection within `limit`.
pub async fn is_silent(address: &str, limit: Duration) -> bool {
    timeout(limit, probe(address)).await.is_err()
}

async fn probe(address: &str) -> io::Result<()> {
    match SIMULATED.get() {
        Some(network) => network.probe(address).await,
        None => TcpStream::connect(address).await.map(drop),
    }
}
