//! The agent's client of a sandbox's supervisor ([`sandkeeper_supervisor`]). Each task has a connection of its own.
//!
//! Architecture invariant: the sandbox controls its supervisor, so every message is checked before it leaves this module,
//! and no wait or buffer depends on the supervisor's cooperation.

mod frames;
mod oom;
mod outputs;
mod protocol;
#[cfg(test)]
pub(super) mod testing;
#[cfg(test)]
mod tests;

use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::{self, TunnelFailure, TunnelFailureKind};
use sandkeeper_supervisor::frame;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use self::frames::Frames;
pub(super) use self::oom::{OomKills, oom_counters};
pub use self::outputs::Outputs;
pub(super) use self::protocol::printable;
use self::protocol::{Protocol, Unacknowledged, failure};
use super::exec::ExecError;
use super::liveness::Liveness;

/// How long a supervisor may take to start a task.
const START_DEADLINE: Duration = Duration::from_secs(10);

type Reader = Box<dyn AsyncRead + Send + Unpin>;
type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// A connection to a supervisor that has no task yet.
pub struct Channel {
    reader: Reader,
    writer: Writer,
    liveness: Liveness,
    oom_kills: OomKills,
    /// Stops the relay that carries the connection, if there is one.
    relay: Option<DropGuard>,
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").field("relayed", &self.relay.is_some()).finish_non_exhaustive()
    }
}

/// A task that has started. Dropping `inputs` tells the supervisor that the caller is gone.
pub struct Task {
    /// The first message.
    pub started: v1::ExecStarted,
    /// The way to the task.
    pub inputs: Inputs,
    /// Its later messages.
    pub outputs: Outputs,
}

/// Sends a caller's messages to a task.
pub struct Inputs {
    writer: Writer,
    buffer: Vec<u8>,
    unacknowledged: Arc<Unacknowledged>,
    _relay: Option<DropGuard>,
}

impl Channel {
    /// A connection over the supervisor's socket.
    pub(super) fn direct(
        socket: StdStream,
        liveness: Liveness,
        oom_kills: OomKills,
    ) -> Result<Self, ExecError> {
        let (reader, writer) =
            UnixStream::from_std(socket).map_err(|error| cannot_reach(&error))?.into_split();
        Ok(Self { reader: Box::new(reader), writer: Box::new(writer), liveness, oom_kills, relay: None })
    }

    /// A connection over the standard streams of a relay.
    pub(super) fn relayed(
        (reader, writer): (Reader, Writer),
        relay: DropGuard,
        liveness: Liveness,
        oom_kills: OomKills,
    ) -> Self {
        Self { reader, writer, liveness, oom_kills, relay: Some(relay) }
    }

    /// Sends the task, and waits until it has started.
    pub async fn start(self, task: &v1::ExecTask) -> Result<Task, TunnelFailure> {
        let Self { reader, writer, liveness, oom_kills, relay } = self;
        let unacknowledged = Arc::new(Unacknowledged::default());
        let protocol = Protocol::new(task, Arc::clone(&unacknowledged));
        let mut outputs = Outputs::new(Frames::new(reader), protocol, liveness, oom_kills);
        let mut inputs = Inputs { writer, buffer: Vec::new(), unacknowledged, _relay: relay };
        let starting = async {
            // A supervisor that refuses the task may close the connection first. Its response says why.
            let _ = inputs.write(task).await;
            outputs.started().await
        };
        let started = timeout(START_DEADLINE, starting).await.map_err(|_| {
            let reason = format!("timed out after {START_DEADLINE:?} waiting for the sandbox's supervisor");
            failure(TunnelFailureKind::CanNotStart, reason)
        })??;
        Ok(Task { started, inputs, outputs })
    }
}

impl Inputs {
    /// Sends one message. An error means that the task has ended, which [`Outputs`] will report.
    pub async fn send(&mut self, input: &v1::ExecInput) -> io::Result<()> {
        if let Some(Input::Stdin(bytes)) = &input.input {
            self.unacknowledged.add(bytes.len() as u64);
        }
        self.write(input).await
    }

    async fn write(&mut self, message: &impl prost::Message) -> io::Result<()> {
        self.buffer.clear();
        frame::encode(message, &mut self.buffer);
        self.writer.write_all(&self.buffer).await
    }
}

/// A path that leads to an open file. It is short enough for a socket address, wherever the file is.
pub(super) fn path_of(file: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Connects to a Unix socket, and fails with `WouldBlock` instead of waiting if its queue is full.
pub(super) fn connect(path: PathBuf) -> io::Result<StdStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(socket.into())
}

/// The error for a failed attempt to connect.
pub(super) fn cannot_reach(error: &io::Error) -> ExecError {
    ExecError::CanNotStart(format!("cannot reach the sandbox's supervisor: {error}"))
}
