//! A TCP stream that never passes off an interruption as its end.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// How often a peer that has closed its direction is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Unless it has been shut down, closing it discards unsent data and resets the connection, also if the process dies.
#[derive(Debug)]
pub(crate) struct Stream {
    socket: TcpStream,
    /// The kernel reports a failure only once. If a write got it, reads would see an ordinary end.
    failure: Option<io::ErrorKind>,
    /// See [`Self::cancel_when_abandoned`].
    abandoned: Option<CancellationToken>,
}

impl Stream {
    pub(crate) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let stream = Self { socket: stream, failure: None, abandoned: None };
        stream.reset_on_close();
        Ok(stream)
    }

    /// Undoes the effect that a shutdown has on the close.
    pub(crate) fn reset_on_close(&self) {
        // This fails only if the connection is already gone.
        let _ = SockRef::from(&self.socket).set_linger(Some(Duration::ZERO));
    }

    /// Cancels `token` if the peer closes its direction and later vanishes, which no read would report. The caller must
    /// cancel it when it drops the stream.
    pub(crate) fn cancel_when_abandoned(mut self, token: CancellationToken) -> Self {
        self.abandoned = Some(token);
        self
    }

    fn watch_peer(&self, token: CancellationToken) -> io::Result<()> {
        let socket = SockRef::from(&self.socket).try_clone()?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_INTERVAL))?;
        tokio::spawn(token.clone().run_until_cancelled_owned(async move {
            tokio::time::sleep(PROBE_INTERVAL).await;
            TcpStream::from_std(socket.into())?.ready(Interest::ERROR).await.map(|_| token.cancel())
        }));
        Ok(())
    }

    /// Waits until the kernel has sent all data, so that a later reset discards none.
    fn poll_sent(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The socket then counts as writable only while nothing is unsent.
        SockRef::from(&self.socket).set_tcp_notsent_lowat(1)?;
        let check =
            || match poll(&mut [PollFd::new(&self.socket, PollFlags::OUT)], Some(&Timespec::default())) {
                Ok(0) => Err(io::ErrorKind::WouldBlock.into()),
                _ => Ok(()),
            };
        while self.socket.try_io(Interest::WRITABLE, check).is_err() {
            ready!(self.socket.poll_write_ready(cx))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = to.remaining();
        ready!(Pin::new(&mut self.socket).poll_read(cx, to))?;
        let has_ended = space > 0 && to.remaining() == space;
        if let Some(token) = self.abandoned.take_if(|_| has_ended) {
            self.watch_peer(token)?;
        }
        Poll::Ready(self.failure.filter(|_| has_ended).map_or(Ok(()), |kind| Err(kind.into())))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes));
        // A broken pipe follows an ordinary end, or a failure that has been reported.
        if let Err(error) = &written
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            self.failure = Some(error.kind());
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_sent(cx))?;
        SockRef::from(&self.socket).set_linger(None)?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> [Stream; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        [near, listener.accept().await.unwrap().0].map(|socket| Stream::new(socket).unwrap())
    }

    #[tokio::test]
    async fn a_peer_that_vanishes_after_its_end_is_noticed() {
        let [near, mut far] = pair().await;
        let token = CancellationToken::new();
        let mut near = near.cancel_when_abandoned(token.clone());
        far.shutdown().await.unwrap();
        assert_eq!(near.read(&mut [0]).await.unwrap(), 0);
        far.reset_on_close();
        drop(far);
        tokio::time::timeout(10 * PROBE_INTERVAL, token.cancelled()).await.unwrap();
    }

    #[tokio::test]
    async fn a_reset_that_a_write_has_seen_also_fails_reads() {
        let [mut near, far] = pair().await;
        drop(far);
        while near.write_all(b"x").await.is_ok() {}
        assert_eq!(near.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn a_reset_after_a_shutdown_discards_nothing() {
        let [mut near, mut far] = pair().await;
        let sent = vec![0; 8 << 20];
        let mut received = Vec::new();
        let send = async {
            near.write_all(&sent).await.unwrap();
            near.shutdown().await.unwrap();
            near.reset_on_close();
            drop(near);
        };
        let _ = tokio::join!(send, far.read_to_end(&mut received));
        assert_eq!(received.len(), sent.len());
    }
}
