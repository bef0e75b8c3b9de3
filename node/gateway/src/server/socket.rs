//! The socket of a connection. It outlives HTTP after an upgrade, so it holds the connection's slot.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::connections::Slot;

/// The first byte of a TLS connection.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;
const USE_HTTPS: &str = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n\
    {\"code\":400,\"reason\":\"HTTPS_REQUIRED\",\"message\":\"this port serves only HTTPS; use an https:// URL\"}";
/// How long a client may go on sending after the last response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// An accepted TCP stream, which is lent to HTTP as a [`Socket`].
pub(super) struct Accepted {
    stream: Arc<Mutex<TcpStream>>,
    slot: Arc<Slot>,
}

impl Accepted {
    pub(super) fn new(stream: TcpStream, slot: Slot) -> Self {
        Self { stream: Arc::new(Mutex::new(stream)), slot: Arc::new(slot) }
    }

    pub(super) async fn socket(&self) -> Socket {
        let evicted = Box::pin(self.slot.connection().evicted.clone().cancelled_owned());
        Socket { stream: Arc::clone(&self.stream).lock_owned().await, evicted, _slot: Arc::clone(&self.slot) }
    }

    /// Discards what the client still sends, unless an upgrade has kept the socket. Closing with unread data resets the
    /// connection, and a client that is still uploading would lose the response that says why it was rejected.
    pub(super) async fn drain(self) {
        let Ok(mut stream) = self.stream.try_lock() else { return };
        let _ = stream.shutdown().await;
        let _ = timeout(DRAIN_TIMEOUT, tokio::io::copy(&mut *stream, &mut tokio::io::sink())).await;
    }
}

/// A TCP stream whose reads and writes fail, instead of waiting, once it is evicted.
pub(super) struct Socket {
    stream: OwnedMutexGuard<TcpStream>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    _slot: Arc<Slot>,
}

impl Socket {
    /// Fails, and tells the client why, if it sends plain text.
    pub(super) async fn require_tls(mut self) -> io::Result<Self> {
        let mut first = [TLS_HANDSHAKE_RECORD];
        self.stream.peek(&mut first).await?;
        if first == [TLS_HANDSHAKE_RECORD] {
            return Ok(self);
        }
        self.write_all(USE_HTTPS.as_bytes()).await?;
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
        let polled = Pin::new(&mut *self.stream).poll_read(cx, buf);
        self.unless_evicted(cx, polled)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut *self.stream).poll_write(cx, buf);
        self.unless_evicted(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut *self.stream).poll_write_vectored(cx, bufs);
        self.unless_evicted(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}
