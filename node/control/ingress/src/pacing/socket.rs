//! A socket that keeps to its share of a rate.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::transport::server::Connected;

use super::{Direction, Pacer};

/// A socket is charged each time that it has moved this much.
const QUANTUM: usize = 32 * 1024;

/// A socket that waits only if it has used up a quantum before its previous one is paid for. One that is slower than the
/// busiest therefore never waits.
pub struct Paced<S> {
    socket: S,
    pacer: Pacer,
    reads: Meter,
    writes: Meter,
}

/// One direction of a socket.
#[derive(Default)]
struct Meter {
    uncharged: usize,
    /// When the previous quantum is paid for.
    paid: Option<Instant>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Meter {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(())
    }

    fn count(&mut self, pacer: &Pacer, direction: Direction, bytes: usize) {
        self.uncharged += bytes;
        if self.uncharged >= QUANTUM {
            let paid = pacer.charge(direction, std::mem::take(&mut self.uncharged));
            self.pause = self.paid.filter(|at| *at > Instant::now()).map(|at| Box::pin(sleep_until(at)));
            self.paid = paid;
        }
    }
}

impl<S> Paced<S> {
    pub fn new(socket: S, pacer: Pacer) -> Self {
        Self { socket, pacer, reads: Meter::default(), writes: Meter::default() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Paced<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.reads.poll_ready(cx));
        let before = into.filled().len();
        let socket = Pin::new(&mut this.socket);
        if this.pacer.rate().is_some() && into.remaining() > QUANTUM {
            // A larger read would open the receive window for a burst.
            let mut quantum = ReadBuf::new(into.initialize_unfilled_to(QUANTUM));
            ready!(socket.poll_read(cx, &mut quantum))?;
            let count = quantum.filled().len();
            into.advance(count);
        } else {
            ready!(socket.poll_read(cx, into))?;
        }
        this.reads.count(&this.pacer, Direction::Incoming, into.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Paced<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.writes.poll_ready(cx));
        let socket = Pin::new(&mut this.socket);
        let written = ready!(match this.pacer.rate() {
            Some(_) => socket.poll_write_vectored(cx, &first_quantum(slices)),
            None => socket.poll_write_vectored(cx, slices),
        })?;
        this.writes.count(&this.pacer, Direction::Outgoing, written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// A larger write would be a burst on the link.
fn first_quantum<'a>(slices: &'a [IoSlice<'_>]) -> Vec<IoSlice<'a>> {
    let mut left = QUANTUM;
    let shorten = |slice: &'a IoSlice<'_>| {
        let length = slice.len().min(left);
        left -= length;
        IoSlice::new(&slice[..length])
    };
    slices.iter().map(shorten).collect()
}

impl<S: Connected> Connected for Paced<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.socket.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, repeat, sink};
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_limit_splits_large_reads() {
        let pacer = Pacer::default();
        let mut socket = Paced::new(repeat(7), pacer.clone());
        for (rate, expected) in [(None, 8 * QUANTUM), (Some(1 << 20), QUANTUM)] {
            pacer.limit(rate);
            let mut buffer = vec![0; 8 * QUANTUM];
            assert_eq!(socket.read(&mut buffer).await.unwrap(), expected);
            assert!(buffer[..expected].iter().all(|byte| *byte == 7));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bulk_sockets_share_the_rate_and_a_light_one_never_waits() {
        let pacer = Pacer::default();
        pacer.limit(Some(1 << 20));
        let began = Instant::now();
        let bulk = (0..4).map(async |_| {
            Paced::new(sink(), pacer.clone()).write_all(&vec![0; 2 << 20]).await.unwrap();
            began.elapsed().as_secs_f64()
        });
        let light = async {
            let mut socket = Paced::new(sink(), pacer.clone());
            for _ in 0..200 {
                let before = Instant::now();
                socket.write_all(&[0; 1024]).await.unwrap();
                assert_eq!(before.elapsed(), Duration::ZERO);
                sleep(Duration::from_millis(20)).await;
            }
        };
        let (seconds, ()) = tokio::join!(join_all(bulk), light);
        assert!(seconds.iter().all(|seconds| (7.5..8.5).contains(seconds)), "{seconds:?}");
    }
}
