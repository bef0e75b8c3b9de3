//! Carries a socket over a stream.
//!
//! yamux does not tell the peer when a half-closed stream is dropped, so the peer would wait forever. Streams are
//! therefore never half-closed. The bytes travel in chunks, each after its length (`u16`), and an empty chunk ends a
//! direction.

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::FusedFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::sleep;

use super::Stream;

const HEADER_BYTES: usize = 2;
/// With its header, a chunk fills one frame of yamux.
const MAX_CHUNK_BYTES: usize = (16 << 10) - HEADER_BYTES;
/// How long the last bytes of a task whose caller is gone may take to be delivered.
pub(crate) const TASK_LINGER: Duration = Duration::from_secs(1);
/// How long the last bytes of a TCP connection may take. Linux keeps an orphaned connection as long.
pub(crate) const TCP_LINGER: Duration = Duration::from_secs(60);
/// yamux reports a reset only to a reader that has consumed everything, so a blocked relay polls for it.
const RESET_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Copies bytes in both directions until both have ended, or one side is gone and its last bytes are delivered.
///
/// Once the peer is gone, a socket that accepts nothing for `linger` is closed. `None` waits for it indefinitely.
pub(crate) async fn relay(stream: Stream, socket: impl AsyncRead + AsyncWrite, linger: Option<Duration>) {
    let stream = Mutex::new(stream);
    let mut from_peer = Peer(&stream);
    let to_peer = Peer(&stream);
    let (from_socket, mut to_socket) = tokio::io::split(socket);
    let mut sending = pin!(send(from_socket, to_peer).fuse());
    let received = {
        let mut receiving = pin!(receive(Peer(&stream), &mut to_socket, linger));
        tokio::select! {
            received = &mut receiving => received,
            _ = &mut sending => receiving.await,
        }
    };
    if received.is_ok() && !sending.is_terminated() {
        // This discards what the socket no longer accepts, and notices when the peer drops the stream.
        let mut nowhere = tokio::io::sink();
        tokio::select! {
            _ = sending => {}
            _ = tokio::io::copy(&mut from_peer, &mut nowhere) => {}
        }
    }
}

async fn send(mut socket: impl AsyncRead + Unpin, mut peer: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut chunk = vec![0; HEADER_BYTES + MAX_CHUNK_BYTES];
    loop {
        let count = socket.read(&mut chunk[HEADER_BYTES..]).await.unwrap_or(0);
        chunk[..HEADER_BYTES].copy_from_slice(&(count as u16).to_be_bytes());
        peer.write_all(&chunk[..HEADER_BYTES + count]).await?;
        if count == 0 {
            return Ok(());
        }
    }
}

/// Returns when the peer ends its direction or the socket accepts no more. Fails if the peer is gone.
async fn receive(
    mut peer: Peer<'_>,
    mut socket: impl AsyncWrite + Unpin,
    linger: Option<Duration>,
) -> io::Result<()> {
    loop {
        let mut chunk = vec![0; usize::from(peer.read_u16().await?)];
        peer.read_exact(&mut chunk).await?;
        let written = tokio::select! {
            biased;
            written = socket.write_all(&chunk) => written,
            () = peer.abandoned(linger) => return Err(io::ErrorKind::ConnectionReset.into()),
        };
        if chunk.is_empty() || written.is_err() {
            let _ = socket.shutdown().await;
            return Ok(());
        }
    }
}

/// A handle to the stream. Unlike the halves of a split stream, it can tell whether the stream was reset.
struct Peer<'a>(&'a Mutex<Stream>);

impl Peer<'_> {
    fn lock(&self) -> MutexGuard<'_, Stream> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_reset(&self) -> bool {
        self.lock().get_ref().is_closed()
    }

    /// Returns `linger` after the peer has dropped the stream.
    async fn abandoned(&self, linger: Option<Duration>) {
        let Some(linger) = linger else { return std::future::pending().await };
        while !self.is_reset() {
            sleep(RESET_POLL_INTERVAL).await;
        }
        sleep(linger).await;
    }
}

impl AsyncRead for Peer<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.lock()).poll_read(context, buffer)
    }
}

impl AsyncWrite for Peer<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.lock()).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.lock()).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.lock()).poll_shutdown(context)
    }
}
