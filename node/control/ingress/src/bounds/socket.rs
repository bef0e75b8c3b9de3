//! A socket that fails when its client stalls below the level of a request, or when its connection is evicted.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use sandkeeper_transport::ConnectionInfo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::Connected;

use super::connection::Connection;
use super::port::Port;

/// The length of the HTTP/2 client preface. Keepalive pings start only after it.
const PREFACE_BYTES: usize = 24;
/// How long an HTTP/1 connection may be idle. Scrapers reuse theirs at intervals of up to a minute.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a connection beyond the open file limit stays open, so that its calls get an error.
const EXCESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection yields after reading this much, so that its uploads are charged before it reads more.
const TURN_BYTES: usize = 64 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    Http2,
    /// HTTP/2 beyond the open file limit.
    Excess,
}

/// An accepted socket within the bounds of its port.
pub struct Guarded<S> {
    socket: S,
    protocol: Protocol,
    port: Arc<Port>,
    connection: Arc<Connection>,
    deadline: Option<Pin<Box<Sleep>>>,
    /// Bytes read towards the preface, or since the last HTTP/1 response.
    received: usize,
    /// Bytes read since the task last yielded.
    turn: usize,
    failed: bool,
}

impl<S> Guarded<S> {
    pub(super) fn new(socket: S, protocol: Protocol, port: &Arc<Port>) -> Self {
        let timeout = if protocol == Protocol::Excess { EXCESS_TIMEOUT } else { port.timeout };
        Self {
            socket,
            protocol,
            port: Arc::clone(port),
            connection: Connection::accept(port),
            deadline: Some(Box::pin(sleep(timeout))),
            received: 0,
            turn: 0,
            failed: false,
        }
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_late = self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready());
        let is_oversized = self.protocol == Protocol::Http1 && self.received > self.port.max_message_bytes;
        if !self.failed && (is_late || is_oversized || self.connection.poll_evicted(cx)) {
            self.failed = true;
            self.connection.count_dropped();
        }
        if self.failed { Err(ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }

    fn restart_deadline(&mut self, timeout: Duration) {
        if let Some(deadline) = &mut self.deadline {
            deadline.as_mut().reset(Instant::now() + timeout);
        }
    }

    fn count_read(&mut self, bytes: usize) {
        if self.protocol == Protocol::Http1 && self.received == 0 && bytes > 0 {
            self.restart_deadline(self.port.timeout);
        }
        self.turn += bytes;
        self.received = self.received.saturating_add(bytes);
        if self.protocol == Protocol::Http2 && self.received >= PREFACE_BYTES {
            self.deadline = None;
            self.connection.weigh(&self.port, self.received);
        }
    }

    fn count_write(&mut self) {
        if self.protocol == Protocol::Http1 {
            self.received = 0;
            self.restart_deadline(IDLE_TIMEOUT);
            self.connection.renew();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check(cx)?;
        if this.turn >= TURN_BYTES {
            this.turn = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = into.filled().len();
        let polled = Pin::new(&mut this.socket).poll_read(cx, into);
        match polled {
            Poll::Ready(_) => this.count_read(into.filled().len() - before),
            Poll::Pending => this.turn = 0,
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check(cx)?;
        let written = ready!(Pin::new(&mut this.socket).poll_write_vectored(cx, slices))?;
        this.count_write();
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// What tonic adds to the extensions of every request.
#[derive(Clone)]
pub struct Accepted {
    pub(super) info: ConnectionInfo,
    pub(super) connection: Arc<Connection>,
    pub(super) is_excess: bool,
}

impl<S: Connected<ConnectInfo = ConnectionInfo>> Connected for Guarded<S> {
    type ConnectInfo = Accepted;

    fn connect_info(&self) -> Accepted {
        let is_excess = self.protocol == Protocol::Excess;
        Accepted { info: self.socket.connect_info(), connection: Arc::clone(&self.connection), is_excess }
    }
}
