//! Outgoing connections.

use std::io::{self, ErrorKind};
use std::sync::OnceLock;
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
    if let Some(network) = SIMULATED.get() {
        return network.channel(endpoint, connect_timeout);
    }
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    let coalescing = |socket: TokioIo<TcpStream>| TokioIo::new(CoalescingSocket::new(socket.into_inner()));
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
    let dial = async {
        match SIMULATED.get() {
            Some(network) => network.probe(address).await,
            None => TcpStream::connect(address).await.map(drop),
        }
    };
    matches!(timeout(limit, dial).await, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}
