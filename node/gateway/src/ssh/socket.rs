//! A client's socket, which speeds up the handshake and notices a silent client.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// The socket that russh reads and writes.
pub(super) struct ClientSocket {
    stream: TcpStream,
    state: SocketState,
    /// Whether the last write found the kernel's buffer full.
    is_write_blocked: bool,
}

/// What the rest of a connection shares with its socket.
#[derive(Clone, Default)]
pub(super) struct SocketState(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_logged_in: AtomicBool,
    /// When a read or a write began to wait, unless the client has sent or accepted data since.
    waiting_since: Mutex<Option<Instant>>,
}

impl SocketState {
    /// Leaves the timing of acknowledgements to the kernel from now on.
    pub(super) fn end_handshake(&self) {
        self.0.is_logged_in.store(true, Ordering::Relaxed);
    }

    /// How long the gateway has waited for the client to send or accept a byte. A client that is backpressured is not silent.
    pub(super) fn silence(&self) -> Duration {
        self.0.waiting_since.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn start_waiting(&self) {
        self.0.waiting_since.lock().get_or_insert_with(Instant::now);
    }

    fn stop_waiting(&self) {
        *self.0.waiting_since.lock() = None;
    }
}

impl ClientSocket {
    pub(super) fn new(stream: TcpStream, state: SocketState) -> Self {
        Self { stream, state, is_write_blocked: false }
    }

    /// russh reads nothing while a write waits, so writes must count too. Only one that has waited shows that the client
    /// accepts data: any other has merely reached the kernel.
    fn record_write(&mut self, is_blocked: bool) {
        if is_blocked {
            self.state.start_waiting();
        } else if self.is_write_blocked {
            self.state.stop_waiting();
        }
        self.is_write_blocked = is_blocked;
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, into);
        if read.is_pending() {
            self.state.start_waiting();
            return read;
        }
        self.state.stop_waiting();
        // OpenSSH uses Nagle's algorithm until it has logged in, so each delayed acknowledgement would cost 40 ms. The
        // kernel resets this option by itself.
        if !self.state.0.is_logged_in.load(Ordering::Relaxed) {
            let _ = self.stream.set_quickack(true);
        }
        read
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(written.is_pending());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.record_write(written.is_pending());
        written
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

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
    use tokio::net::TcpListener;
    use tokio::task::coop::unconstrained;
    use tokio::task::yield_now;

    use super::*;

    async fn pair(state: &SocketState) -> (ClientSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (ClientSocket::new(listener.accept().await.unwrap().0, state.clone()), client)
    }

    #[tokio::test]
    async fn acknowledgements_are_immediate_only_until_the_login() {
        let state = SocketState::default();
        let (mut socket, mut client) = pair(&state).await;
        for is_immediate in [true, false] {
            socket.stream.set_quickack(false).unwrap();
            client.write_u8(1).await.unwrap();
            socket.read_u8().await.unwrap();
            assert_eq!(socket.stream.quickack().unwrap(), is_immediate);
            state.end_handshake();
        }
    }

    #[tokio::test]
    async fn a_client_is_silent_only_while_the_gateway_waits_for_it() {
        let state = SocketState::default();
        let (mut socket, mut client) = pair(&state).await;
        assert_eq!(state.silence(), Duration::ZERO);
        assert!(socket.read_u8().now_or_never().is_none());
        client.write_u8(1).await.unwrap();
        assert!(state.silence() > Duration::ZERO);
        socket.read_u8().await.unwrap();
        assert_eq!(state.silence(), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_blocked_write_is_silence_until_the_client_accepts_data() {
        let state = SocketState::default();
        let (mut socket, mut client) = pair(&state).await;
        let chunk = vec![0; 1 << 20];
        socket.write_u8(0).await.unwrap();
        // Without `unconstrained`, tokio would make a write wait although the kernel has space.
        while unconstrained(socket.write(&chunk)).now_or_never().is_some() {}
        yield_now().await;
        assert!(state.silence() > Duration::ZERO);
        let mut discarded = sink();
        tokio::select! {
            written = socket.write_u8(0) => written.unwrap(),
            _ = copy(&mut client, &mut discarded) => unreachable!("the socket is open"),
        }
        assert_eq!(state.silence(), Duration::ZERO);
    }
}
