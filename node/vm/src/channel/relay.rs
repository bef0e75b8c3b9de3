//! Carries a socket over a stream.
//!
//! yamux does not tell the peer when a half-closed stream is dropped, so the peer would wait forever. Streams are
//! therefore never half-closed. The bytes travel in chunks, each after its length (`u16`), and an empty chunk ends a
//! direction.

use std::io;
use std::pin::pin;

use futures::FutureExt;
use futures::future::FusedFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Stream;

const HEADER_BYTES: usize = 2;
/// With its header, a chunk fills one frame of yamux.
const MAX_CHUNK_BYTES: usize = (16 << 10) - HEADER_BYTES;

/// Copies bytes in both directions until both have ended, or one side is gone and its last bytes are delivered.
pub(crate) async fn relay(stream: Stream, socket: impl AsyncRead + AsyncWrite) {
    let (mut from_peer, to_peer) = tokio::io::split(stream);
    let (from_socket, mut to_socket) = tokio::io::split(socket);
    let mut sending = pin!(send(from_socket, to_peer).fuse());
    let received = {
        let mut receiving = pin!(receive(&mut from_peer, &mut to_socket));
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
async fn receive(mut peer: impl AsyncRead + Unpin, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let mut chunk = vec![0; usize::from(peer.read_u16().await?)];
        peer.read_exact(&mut chunk).await?;
        if chunk.is_empty() || socket.write_all(&chunk).await.is_err() {
            let _ = socket.shutdown().await;
            return Ok(());
        }
    }
}
