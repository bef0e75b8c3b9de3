//! Copies bytes between two peers, and passes on how each of them closes.

use std::pin::pin;
use std::time::Duration;
use std::{fmt, io};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, BufWriter, ReadHalf, WriteHalf};
use tokio::time::timeout;

use crate::dial::Io;
use crate::sandbox::Connection;

const READ_BUFFER_BYTES: usize = 64 * 1024;
const WRITE_BUFFER_BYTES: usize = 16 * 1024;
/// How long a peer has to finish once the other has stopped reading.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) type Reader = BufReader<ReadHalf<Box<dyn Io>>>;
pub(super) type Writer = BufWriter<WriteHalf<Box<dyn Io>>>;

/// A connection to the sandbox or to a server.
pub(super) struct Peer {
    pub reader: Reader,
    pub writer: Writer,
}

impl Peer {
    pub(super) fn new(stream: Box<dyn Io>) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self {
            reader: BufReader::with_capacity(READ_BUFFER_BYTES, reader),
            writer: BufWriter::with_capacity(WRITE_BUFFER_BYTES, writer),
        }
    }

    /// Connects the sandbox, which is this peer, to its server.
    pub(super) fn pipes<'a>(&'a mut self, server: &'a mut Self) -> Pipes<'a> {
        Pipes {
            up: Pipe { from: &mut self.reader, to: &mut server.writer },
            down: Pipe { from: &mut server.reader, to: &mut self.writer },
        }
    }
}

/// Both directions of a connection.
pub(super) struct Pipes<'a> {
    /// From the sandbox to the server.
    pub up: Pipe<'a>,
    pub down: Pipe<'a>,
}

/// Why one direction has stopped.
#[derive(Debug)]
pub(super) enum PipeError {
    /// The sender has closed its direction.
    Closed,
    /// The sender's connection has failed.
    Read(io::Error),
    /// The receiver takes no more. What it has sent can still be read.
    Write(io::Error),
    /// The sender has violated the protocol or a limit.
    Invalid(&'static str),
}

impl fmt::Display for PipeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("the connection was closed"),
            Self::Read(error) | Self::Write(error) => error.fmt(f),
            Self::Invalid(reason) => f.write_str(reason),
        }
    }
}

/// One direction of a connection. It flushes its output before it waits for input.
pub(super) struct Pipe<'a> {
    pub from: &'a mut Reader,
    pub to: &'a mut Writer,
}

impl Pipe<'_> {
    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), PipeError> {
        self.to.write_all(bytes).await.map_err(PipeError::Write)
    }

    pub(super) async fn flush(&mut self) -> Result<(), PipeError> {
        self.to.flush().await.map_err(PipeError::Write)
    }

    pub(super) async fn close(&mut self) -> Result<(), PipeError> {
        self.to.shutdown().await.map_err(PipeError::Write)
    }

    /// Waits until input is buffered.
    pub(super) async fn fill(&mut self) -> Result<(), PipeError> {
        if self.from.buffer().is_empty() {
            self.flush().await?;
        }
        if self.from.fill_buf().await.map_err(PipeError::Read)?.is_empty() {
            Err(PipeError::Closed)
        } else {
            Ok(())
        }
    }

    /// Copies exactly `length` bytes.
    pub(super) async fn copy(&mut self, mut length: u64) -> Result<(), PipeError> {
        while length > 0 {
            self.fill().await?;
            let count = length.min(self.from.buffer().len() as u64) as usize;
            self.to.write_all(&self.from.buffer()[..count]).await.map_err(PipeError::Write)?;
            self.from.consume(count);
            length -= count as u64;
        }
        Ok(())
    }

    /// Copies until the sender closes, and then closes too.
    pub(super) async fn copy_rest(&mut self) -> Result<(), PipeError> {
        match self.copy(u64::MAX).await {
            Err(PipeError::Closed) => self.close().await,
            other => other,
        }
    }
}

/// Runs two directions to their ends. A failed write lets the other direction finish, because a peer often states its
/// reason before it stops reading.
pub(super) async fn run_both(
    one: impl Future<Output = Result<(), PipeError>>,
    other: impl Future<Output = Result<(), PipeError>>,
) -> Result<(), PipeError> {
    async fn finish(
        first: Result<(), PipeError>,
        rest: impl Future<Output = Result<(), PipeError>>,
    ) -> Result<(), PipeError> {
        match first {
            Ok(()) => rest.await,
            Err(PipeError::Write(_)) => timeout(DRAIN_TIMEOUT, rest).await.unwrap_or(Ok(())).and(first),
            Err(_) => first,
        }
    }
    let mut one = pin!(one);
    let mut other = pin!(other);
    tokio::select! {
        first = &mut one => finish(first, other).await,
        first = &mut other => finish(first, one).await,
    }
}

/// Copies both ways until both peers have closed.
pub(super) async fn tunnel(client: &mut Peer, server: &mut Peer) -> Result<(), PipeError> {
    let Pipes { mut up, mut down } = client.pipes(server);
    run_both(up.copy_rest(), down.copy_rest()).await
}

/// Relays a connection unread. An error of the server reaches the sandbox as a reset.
pub(crate) async fn relay(connection: &Connection, client: impl Io + 'static, server: Box<dyn Io>) {
    let mut client = Peer::new(Box::new(client));
    let mut server = Peer::new(server);
    if tunnel(&mut client, &mut server).await.is_err() {
        connection.abort();
    }
}
