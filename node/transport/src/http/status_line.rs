//! A connection that shows hyper only the status line of the response.
//!
//! Readiness probes meet servers as small as `echo 'HTTP/1.1 200 OK' | nc -l`. Those respond before they have the request
//! and never finish the head, and hyper would reject both.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) struct StatusLineOnly<S> {
    stream: S,
    stage: Stage,
}

#[derive(PartialEq, Eq)]
enum Stage {
    /// Nothing has been written, so nothing may be read.
    Request,
    StatusLine,
    /// The bytes that are left of the empty line that ends the head.
    End(&'static [u8]),
}

impl<S> StatusLineOnly<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, stage: Stage::Request }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for StatusLineOnly<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, stage } = self.get_mut();
        match stage {
            // The first write wakes the task.
            Stage::Request => Poll::Pending,
            Stage::End(rest) => Pin::new(rest).poll_read(cx, into),
            Stage::StatusLine => {
                let start = into.filled().len();
                ready!(Pin::new(stream).poll_read(cx, into))?;
                let read = &into.filled()[start..];
                if let Some(line_feed) = read.iter().position(|byte| *byte == b'\n') {
                    into.set_filled(start + line_feed + 1);
                    *stage = Stage::End(b"\r\n");
                } else if read.is_empty() {
                    *stage = Stage::End(b"\r\n\r\n");
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for StatusLineOnly<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.stage == Stage::Request {
            self.stage = Stage::StatusLine;
            cx.waker().wake_by_ref();
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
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
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::super::get_status_over;
    use super::*;

    /// Probes a server that has sent `response` before it gets the request.
    async fn probe(response: impl AsRef<[u8]>, closes: bool) -> io::Result<u16> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        // Fuzzing must not fill the machine's ports with connections in TIME_WAIT.
        client.set_zero_linger().unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(response.as_ref()).await.unwrap();
        if closes {
            server.shutdown().await.unwrap();
        }
        client.readable().await.unwrap();
        get_status_over(client, "localhost", "/").await
    }

    #[tokio::test]
    async fn an_early_status_line_is_enough() {
        for response in ["HTTP/1.1 200 OK\n", "HTTP/1.0 200\r\n", "HTTP/1.1 200 OK\r\nnot a header"] {
            assert_eq!(probe(response, false).await.unwrap(), 200, "{response:?}");
        }
        assert_eq!(probe("HTTP/1.1 503 Busy", true).await.unwrap(), 503);
    }

    #[tokio::test]
    async fn anything_else_is_an_error() {
        for response in ["", "HTTP/1.1 2", "SSH-2.0-x\r\n", "HTTP/1.1 100 Continue\r\n\r\n"] {
            assert!(probe(response, true).await.is_err(), "{response:?}");
        }
    }

    #[test]
    fn fuzz_probe_responses() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let samples = ["HTTP/1.1 200 OK\r\nServer: x\r\n\r\nbody", "HTTP/1.0 503\n"].map(Vec::from);
        test_fuzz::fuzz!("probe responses", samples, |bytes: &[u8]| {
            let Ok(status) = runtime.block_on(probe(bytes, true)) else { return false };
            assert!(String::from_utf8_lossy(bytes).contains(&status.to_string()));
            true
        });
    }
}
