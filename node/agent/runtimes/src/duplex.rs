//! A connection into a sandbox, to its supervisor or to a port, that can be passed to another process.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustix::net::{AddressFamily, getsockname};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::unix::pipe;
use tokio::net::{TcpStream, UnixStream};

#[derive(Debug)]
pub enum Duplex {
    Tcp(TcpStream),
    Unix(UnixStream),
    /// The standard streams of a relay in the sandbox.
    Relay {
        reader: pipe::Receiver,
        /// `None` after a shutdown.
        writer: Option<pipe::Sender>,
        /// The write end of a pipe. The agent stops the relay when no process has it open.
        held: OwnedFd,
    },
}

impl Duplex {
    pub fn into_files(self) -> io::Result<Vec<OwnedFd>> {
        Ok(match self {
            Self::Tcp(socket) => vec![socket.into_std()?.into()],
            Self::Unix(socket) => vec![socket.into_std()?.into()],
            Self::Relay { reader, writer, held } => {
                vec![
                    reader.into_nonblocking_fd()?,
                    writer.ok_or(io::ErrorKind::BrokenPipe)?.into_nonblocking_fd()?,
                    held,
                ]
            }
        })
    }

    pub fn from_files(files: Vec<OwnedFd>) -> io::Result<Self> {
        let mut files = files.into_iter();
        match (files.next(), files.next(), files.next()) {
            (Some(socket), None, _) if getsockname(&socket)?.address_family() == AddressFamily::UNIX => {
                UnixStream::from_std(socket.into()).map(Self::Unix)
            }
            (Some(socket), None, _) => TcpStream::from_std(socket.into()).map(Self::Tcp),
            (Some(reader), Some(writer), Some(held)) => {
                let reader = pipe::Receiver::from_owned_fd(reader)?;
                let writer = pipe::Sender::from_owned_fd(writer)?;
                Ok(Self::Relay { reader, writer: Some(writer), held })
            }
            _ => Err(io::Error::other("the connection did not arrive; the open file limit may be reached")),
        }
    }

    fn writer(&mut self) -> io::Result<Pin<&mut (dyn AsyncWrite + Unpin)>> {
        let writer: &mut (dyn AsyncWrite + Unpin) = match self {
            Self::Tcp(socket) => socket,
            Self::Unix(socket) => socket,
            Self::Relay { writer, .. } => writer.as_mut().ok_or(io::ErrorKind::BrokenPipe)?,
        };
        Ok(Pin::new(writer))
    }
}

impl AsyncRead for Duplex {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_read(cx, to),
            Self::Unix(socket) => Pin::new(socket).poll_read(cx, to),
            Self::Relay { reader, .. } => Pin::new(reader).poll_read(cx, to),
        }
    }
}

impl AsyncWrite for Duplex {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Self::Relay { writer, .. } = &mut *self {
            *writer = None;
            return Poll::Ready(Ok(()));
        }
        self.writer()?.poll_shutdown(cx)
    }
}
