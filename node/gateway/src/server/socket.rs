//! The socket of a connection. It outlives HTTP after an upgrade, so it holds the connection's place.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::connections::Place;

/// The first byte of a TLS connection.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;
const USE_HTTPS: &str = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n\
    {\"code\":400,\"reason\":\"HTTPS_REQUIRED\",\"message\":\"this port serves only HTTPS; use an https:// URL\"}";
/// How much of a request in plain text is read before the socket is closed.
const DRAINED_BYTES: u64 = 64 * 1024;

/// A TCP stream whose reads and writes fail, instead of waiting, once it is evicted.
pub(super) struct Socket {
    stream: TcpStream,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    _place: Place,
}

impl Socket {
    pub(super) fn new(stream: TcpStream, place: Place) -> Self {
        let evicted = Box::pin(place.connection().evicted.clone().cancelled_owned());
        Self { stream, evicted, _place: place }
    }

    /// Fails, and tells the client why, if it sends plain text.
    pub(super) async fn require_tls(mut self) -> io::Result<Self> {
        let mut first = [TLS_HANDSHAKE_RECORD];
        self.stream.peek(&mut first).await?;
        if first == [TLS_HANDSHAKE_RECORD] {
            return Ok(self);
        }
        self.write_all(USE_HTTPS.as_bytes()).await?;
        self.shutdown().await?;
        // Closing with unread data would reset the connection, and discard the response.
        tokio::io::copy(&mut self.take(DRAINED_BYTES), &mut tokio::io::sink()).await?;
        Err(io::Error::other("the client does not use TLS"))
    }

    fn unless_evicted<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match polled {
            Poll::Pending => {
                self.evicted.as_mut().poll(cx).map(|()| Err(io::ErrorKind::ConnectionAborted.into()))
            }
            ready @ Poll::Ready(_) => ready,
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.unless_evicted(cx, polled)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.unless_evicted(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.unless_evicted(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
