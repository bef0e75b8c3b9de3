//! Connections on which what many calls write goes out together.
//!
//! h2 hands each message to the kernel by itself, and each wakes the other side. Here a task of the connection's own does the writing,
//! after it has let the tasks go first that are ready. No timer is waited for: a call that is alone goes out at once.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt as _;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex,
};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::task::yield_now;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::{Connected, TcpConnectInfo};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

/// So many bytes wait for the writer at most, and go to the kernel at once: what TCP sends in one piece.
const WAITING_BYTES: usize = 64 * 1024;

/// A channel of [`CoalescingSocket`]s, dialled when it is first used and after each loss. Options of TCP and a connect timeout are
/// not for `endpoint` to set: tonic would not tell that timeout as a `ConnectError`.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn connect_lazy(endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    let coalescing = |socket: TokioIo<TcpStream>| TokioIo::new(CoalescingSocket::new(socket.into_inner()));
    endpoint.connect_with_connector_lazy(connector.map_response(coalescing))
}

/// See the module. What is written is on its way without a flush. A shutdown waits until the kernel has all of it; a drop does not.
#[derive(Debug)]
pub struct CoalescingSocket {
    reading: OwnedReadHalf,
    waiting: DuplexStream,
    /// None: it has ended, and that was told.
    writer: Option<AbortOnDropHandle<io::Result<()>>>,
}

impl CoalescingSocket {
    /// Takes a connection over.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(socket: TcpStream) -> Self {
        let (reading, writing) = socket.into_split();
        let (waiting, taken) = duplex(WAITING_BYTES);
        let writer = AbortOnDropHandle::new(tokio::spawn(write_out(taken, writing)));
        Self { reading, waiting, writer: Some(writer) }
    }
}

/// Writes what waits, until a shutdown or until the connection breaks.
async fn write_out(mut waiting: DuplexStream, mut socket: OwnedWriteHalf) -> io::Result<()> {
    // One byte is waited for, so that a quiet connection holds no buffer.
    let mut first = [0];
    while waiting.read(&mut first).await? > 0 {
        yield_now().await;
        let mut together = Vec::with_capacity(WAITING_BYTES);
        together.extend(first);
        waiting.read_buf(&mut together).now_or_never().transpose()?;
        socket.write_all(&together).await?;
    }
    socket.shutdown().await
}

impl AsyncRead for CoalescingSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reading).poll_read(cx, into)
    }
}

impl AsyncWrite for CoalescingSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.waiting).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.waiting).poll_shutdown(cx))?;
        let Some(writer) = &mut self.writer else { return Poll::Ready(Ok(())) };
        let ended = ready!(Pin::new(writer).poll(cx));
        self.writer = None;
        Poll::Ready(ended?)
    }
}

impl Connected for CoalescingSocket {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.reading.as_ref().connect_info()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_mins(1);

    async fn pair() -> (CoalescingSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ours = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (CoalescingSocket::new(ours), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn a_lone_write_arrives_and_a_drop_closes() {
        let (mut ours, mut theirs) = pair().await;
        ours.write_u8(7).await.unwrap();
        assert_eq!(timeout(LONG, theirs.read_u8()).await.unwrap().unwrap(), 7);
        drop(ours);
        assert_eq!(timeout(LONG, theirs.read(&mut [0])).await.unwrap().unwrap(), 0);
    }

    #[tokio::test]
    async fn all_that_was_written_before_a_shutdown_arrives_in_order() {
        let (mut ours, mut theirs) = pair().await;
        let sent: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
        let write = async {
            for piece in sent.chunks(999) {
                ours.write_all(piece).await.unwrap();
            }
            ours.shutdown().await.unwrap();
            drop(ours);
        };
        let mut came = Vec::new();
        timeout(LONG, async { tokio::join!(write, theirs.read_to_end(&mut came)).1 }).await.unwrap().unwrap();
        assert!(came == sent, "{} of {} bytes", came.len(), sent.len());
    }

    #[tokio::test]
    async fn no_more_waits_than_may_and_writes_fail_when_the_other_side_is_gone() {
        let (mut ours, theirs) = pair().await;
        assert_eq!(ours.write(&vec![0; 2 * WAITING_BYTES]).await.unwrap(), WAITING_BYTES);
        drop(theirs);
        timeout(LONG, async { while ours.write_u8(0).await.is_ok() {} }).await.unwrap();
    }
}
