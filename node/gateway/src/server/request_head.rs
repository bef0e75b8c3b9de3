//! The limits on a request's line and headers, and the error that names them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::{Request, Version};
use bytes::{Buf as _, Bytes};
use sandkeeper_client::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connections::Connection;
use crate::error::{ApiError, ErrorBody};

/// The most headers of an HTTP/1 request.
pub(super) const MAX_HEADERS: usize = 1_024;
/// The largest request line with its headers.
pub(super) const MAX_BYTES: usize = 64 * 1024;
/// The HTTP/2 library rejects larger headers without a message. It accepts more than the limit, so that [`check`] sees them.
pub(super) const MAX_HTTP2_BYTES: u32 = 2 * MAX_BYTES as u32;

fn too_large() -> ApiError {
    let message = format!(
        "the request's URL and headers exceed the fixed limits of {MAX_BYTES} bytes and {MAX_HEADERS} headers; shorten \
         them, or delete this site's cookies"
    );
    ApiError::new(Reason::HeadersTooLarge, message)
}

/// The error for an HTTP/2 request that exceeds the limit.
pub(super) fn check<B>(request: &Request<B>) -> Option<ApiError> {
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    (request.version() == Version::HTTP_2 && target + headers.sum::<usize>() > MAX_BYTES).then(too_large)
}

/// Replaces the empty response that hyper sends by itself when an HTTP/1 request exceeds the limits.
pub(super) struct Explained<S> {
    stream: S,
    connection: Arc<Connection>,
    state: State,
}

enum State {
    Watching,
    /// With the rest of the replacement.
    Replacing(Bytes),
    /// hyper has written something else by itself, such as the settings of HTTP/2.
    Off,
}

impl<S> Explained<S> {
    pub(super) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self { stream, connection, state: State::Watching }
    }
}

fn replacement() -> Bytes {
    let body = serde_json::to_string(&ErrorBody::from(too_large())).unwrap_or_default();
    let head =
        "HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: application/json\r\nconnection: close";
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into()
}

impl<S: AsyncRead + Unpin> AsyncRead for Explained<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Explained<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, connection, state } = self.get_mut();
        if matches!(state, State::Watching) && !connection.has_output() {
            let status = bufs.first().and_then(|head| head.strip_prefix(b"HTTP/1.")?.get(2..5));
            let is_too_large = matches!(status, Some(b"431" | b"414"));
            *state = if is_too_large { State::Replacing(replacement()) } else { State::Off };
        }
        let State::Replacing(rest) = state else { return Pin::new(stream).poll_write_vectored(cx, bufs) };
        while !rest.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Ok(0)),
                written => rest.advance(written),
            }
        }
        Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper flushes only after it has written all that it has buffered.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection.flushed();
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
