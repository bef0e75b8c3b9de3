//! HTTP/1.1 health probes. Only the status is read, and the caller bounds the wait.

mod status_line;

use std::io;
use std::net::SocketAddr;

use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use self::status_line::StatusLineOnly;

/// The longest status line that is read, in bytes.
const MAX_LINE_BYTES: usize = 8 * 1024;

/// Connects to `address` and returns the status of `GET path`.
///
/// # Errors
/// If the connection fails, and as [`get_status_over`].
pub async fn get_status(address: SocketAddr, path: &str) -> io::Result<u16> {
    get_status_over(TcpStream::connect(address).await?, &address.to_string(), path).await
}

/// Returns the status of `GET path` over a connected stream, and closes it.
///
/// # Errors
/// If `path` is not a valid request target, the connection breaks, or the response is not HTTP.
pub async fn get_status_over(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
) -> io::Result<u16> {
    let request = Request::get(path)
        .header(header::HOST, host)
        .header(header::USER_AGENT, "sandkeeper")
        .header(header::CONNECTION, "close")
        .body(String::new())
        .map_err(io::Error::other)?;
    // Minimal servers in sandboxes match header names by case.
    let (mut sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .max_buf_size(MAX_LINE_BYTES)
        .handshake(TokioIo::new(StatusLineOnly::new(stream)))
        .await
        .map_err(io::Error::other)?;
    let response = sender.send_request(request);
    tokio::pin!(response);
    let response = tokio::select! {
        response = &mut response => response,
        // The connection has passed its response, or its error, to the request before it ends.
        _ = connection => response.await,
    };
    Ok(response.map_err(io::Error::other)?.status().as_u16())
}
