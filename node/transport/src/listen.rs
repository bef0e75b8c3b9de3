//! Incoming connections.

use std::io;
use std::net::SocketAddr;

use futures::stream::BoxStream;
use tokio::net::{TcpListener, TcpSocket};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::dial::Keepalive;
use crate::resets::{MAX_PENDING_RESETS, MAX_STREAM_ERRORS};
use crate::tls::Connection;

/// How many connections may wait to be accepted. The kernel lowers it to `net.core.somaxconn`. Tokio's default of 128 is
/// too small for a fleet that reconnects at once: the kernel delays the rest by seconds, and resets some.
const BACKLOG: u32 = 4_096;

/// What a gRPC server allows each connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http2Limits {
    /// Concurrent streams.
    pub max_streams: u32,
    /// Unread bytes of one stream.
    pub stream_window: u32,
    /// Unread bytes of all streams together.
    pub connection_window: u32,
}

/// The source of a gRPC server's connections.
#[doc(hidden)]
pub enum Listener {
    /// A port of this machine.
    Tcp(TcpListener),
    /// A port of a simulated machine.
    Simulated(BoxStream<'static, io::Result<Connection>>),
}

/// Listens at `address`. The listener belongs to the runtime that runs this future.
///
/// # Errors
/// If the address is in use or not one of this machine.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A restarted process can listen while its old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// The connections that `listener` accepts, with Nagle's algorithm off.
pub fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener).with_nodelay(Some(true))
}

/// A gRPC server without services yet.
pub fn grpc_server(limits: Http2Limits, keepalive: Keepalive) -> Server {
    Server::builder()
        .max_concurrent_streams(limits.max_streams)
        .initial_stream_window_size(limits.stream_window)
        .initial_connection_window_size(limits.connection_window)
        .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
        .http2_max_local_error_reset_streams(Some(MAX_STREAM_ERRORS))
        .http2_keepalive_interval(Some(keepalive.interval))
        .http2_keepalive_timeout(Some(keepalive.timeout))
}
