//! Incoming connections.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::dial::Keepalive;
use crate::resets::{MAX_PENDING_RESETS, MAX_STREAM_ERRORS};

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

/// Listens at `address`. The listener belongs to the runtime that runs this future.
///
/// # Errors
/// If the address is in use or not one of this machine.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(address).await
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
