//! Responses to a client that uses the wrong protocol, so that it can report the cause.

use std::future::ready;

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::TcpStream;
use tonic::metadata::MetadataValue;

use super::connection::Io;
use super::failure::TLS_REQUIRED_KEY;

/// The most calls of one refused connection at a time.
const MAX_STREAMS: u32 = 100;
/// The most bytes that are read, or buffered, from a refused connection.
const MAX_UNREAD_BYTES: u32 = 65_535;

/// Fails every call of a plain-text gRPC client with UNAUTHENTICATED, until the client disconnects.
pub(super) async fn require_tls(stream: TcpStream) {
    let respond = service_fn(|_| {
        let message = "the server requires TLS; connect with the cluster's CA certificate";
        let mut status = crate::status::with_reason(sandkeeper_reasons::Reason::Unauthenticated, message);
        status.metadata_mut().insert(TLS_REQUIRED_KEY, MetadataValue::from_static("true"));
        ready(Ok::<_, !>(status.into_http::<tonic::body::Body>()))
    });
    let mut server = http2::Builder::new(TokioExecutor::new());
    server.max_concurrent_streams(MAX_STREAMS).initial_connection_window_size(MAX_UNREAD_BYTES);
    let _ = server.serve_connection(TokioIo::new(stream), respond).await;
}

/// Responds to a TLS client in plain text, with an empty HTTP/2 SETTINGS frame.
pub(super) async fn decline_tls(mut stream: TcpStream) {
    let _ = stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await;
    close(stream).await;
}

/// Closes a connection without a reset, which could discard the last bytes sent.
pub(super) async fn close(mut io: impl Io) {
    let _ = io.shutdown().await;
    let _ = copy(&mut io.take(MAX_UNREAD_BYTES.into()), &mut sink()).await;
}
