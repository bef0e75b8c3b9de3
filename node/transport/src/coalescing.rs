//! A socket that coalesces the writes of concurrent calls.
//!
//! h2 passes each message to the kernel separately, and each write wakes the peer. Here one task per connection writes,
//! after yielding to the tasks that are ready. There is no timer, so a lone call is sent at once. A large vectored
//! write gains nothing from waiting, so it goes to the kernel without a copy.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::task::AtomicWaker;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex,
};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::task::yield_now;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::{Connected, TcpConnectInfo};

/// The most bytes that are buffered for the writer, and written in one system call.
const WAITING_BYTES: usize = 64 * 1024;
/// A vectored write of this size bypasses the buffer. HTTP/2 frames of the default size are smaller.
const DIRECT_BYTES: usize = 32 * 1024;

/// A TCP stream whose writes need no flush. A shutdown waits until the kernel has all written bytes; a drop does not.
#[derive(Debug)]
pub struct CoalescingSocket {
    reading: OwnedReadHalf,
    waiting: DuplexStream,
    /// All bytes that were ever put into `waiting`.
    buffered: u64,
    progress: Arc<Progress>,
    /// None once the writer has ended and its result was returned.
    writer: Option<AbortOnDropHandle<io::Result<()>>>,
}

/// The writer's progress.
#[derive(Debug, Default)]
struct Progress {
    /// All bytes that it has passed to the kernel. `u64::MAX` once it has ended.
    written: AtomicU64,
    direct_write: AtomicWaker,
}

impl Progress {
    fn report(&self, written: u64) {
        self.written.store(written, Ordering::Release);
        self.direct_write.wake();
    }
}

impl CoalescingSocket {
    /// Wraps a connected stream.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(socket: TcpStream) -> Self {
        let (reading, writing) = socket.into_split();
        let (waiting, taken) = duplex(WAITING_BYTES);
        let progress = Arc::new(Progress::default());
        let reported = Arc::clone(&progress);
        let writer = AbortOnDropHandle::new(tokio::spawn(async move {
            let ended = write_out(taken, writing, &reported).await;
            reported.report(u64::MAX);
            ended
        }));
        Self { reading, waiting, buffered: 0, progress, writer: Some(writer) }
    }

    /// Writes to the kernel, once it has all buffered bytes.
    fn poll_write_direct(&self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.progress.direct_write.register(cx.waker());
        match self.progress.written.load(Ordering::Acquire) {
            u64::MAX => return Poll::Ready(Err(ErrorKind::BrokenPipe.into())),
            written if written < self.buffered => return Poll::Pending,
            _ => {}
        }
        let socket: &TcpStream = self.reading.as_ref();
        loop {
            ready!(socket.poll_write_ready(cx))?;
            match socket.try_write_vectored(slices) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    fn add_buffered(&mut self, buffered: usize) -> usize {
        self.buffered += buffered as u64;
        buffered
    }
}

/// Writes buffered bytes until a shutdown or an error.
async fn write_out(
    mut waiting: DuplexStream,
    mut socket: OwnedWriteHalf,
    progress: &Progress,
) -> io::Result<()> {
    let mut written = 0;
    // Wait for one byte first, so that an idle connection holds no buffer.
    let mut first = [0];
    while waiting.read(&mut first).await? > 0 {
        yield_now().await;
        let mut together = Vec::with_capacity(WAITING_BYTES);
        together.extend(first);
        waiting.read_buf(&mut together).now_or_never().transpose()?;
        socket.write_all(&together).await?;
        written += together.len() as u64;
        progress.report(written);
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
        Pin::new(&mut self.waiting).poll_write(cx, bytes).map_ok(|buffered| self.add_buffered(buffered))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if slices.iter().map(|slice| slice.len()).sum::<usize>() >= DIRECT_BYTES {
            return self.poll_write_direct(cx, slices);
        }
        Pin::new(&mut self.waiting)
            .poll_write_vectored(cx, slices)
            .map_ok(|buffered| self.add_buffered(buffered))
    }

    fn is_write_vectored(&self) -> bool {
        true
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
    use std::time::Duration;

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
    async fn writes_before_a_shutdown_arrive_in_order() {
        let (mut ours, mut theirs) = pair().await;
        let sent: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
        let write = async {
            // Buffered and direct writes take turns.
            for piece in sent.chunks(200_000) {
                let (small, mut large) = piece.split_at(70_000);
                ours.write_all(small).await.unwrap();
                ours.write_all_buf(&mut large).await.unwrap();
            }
            ours.shutdown().await.unwrap();
            drop(ours);
        };
        let mut came = Vec::new();
        timeout(LONG, async { tokio::join!(write, theirs.read_to_end(&mut came)).1 }).await.unwrap().unwrap();
        assert!(came == sent, "{} of {} bytes", came.len(), sent.len());
    }

    #[tokio::test]
    async fn buffering_is_bounded_and_writes_fail_after_the_peer_closes() {
        let (mut ours, theirs) = pair().await;
        assert_eq!(ours.write(&vec![0; 2 * WAITING_BYTES]).await.unwrap(), WAITING_BYTES);
        drop(theirs);
        timeout(LONG, async { while ours.write_u8(0).await.is_ok() {} }).await.unwrap();
        timeout(LONG, ours.write_all_buf(&mut &vec![0; DIRECT_BYTES][..])).await.unwrap().unwrap_err();
    }
}
