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

use std::io;
use std::os::fd::OwnedFd;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::{self, TunnelFailure, TunnelFailureKind};
use sandkeeper_supervisor::frame;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

pub use self::frames::Frames;
pub(super) use self::oom::{OomKills, oom_counters};
pub use self::outputs::Outputs;
pub(super) use self::protocol::printable;
use self::protocol::{Protocol, Unacknowledged, failure};
use super::exec::ExecError;
use super::liveness::Liveness;
use crate::duplex::Duplex;

/// How long a supervisor may take to start a task. It begins again when a copy of the sandbox's files ends.
const START_DEADLINE: Duration = Duration::from_secs(10);
/// How long a task waits for such copies.
const COPY_DEADLINE: Duration = Duration::from_mins(30);
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Reader = Box<dyn AsyncRead + Send + Unpin>;
type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// A connection to a supervisor that has no task yet.
#[derive(Debug)]
pub struct Channel {
    stream: Duplex,
    checks: Checks,
}

/// The liveness and OOM-kill checks that verify a supervisor's reports from outside the sandbox.
#[derive(Debug, Serialize, Deserialize)]
#[allow(clippy::unsafe_derive_deserialize, reason = "the unsafe code is that of `pin!`")]
pub struct Checks {
    liveness: Liveness,
    oom_kills: OomKills,
}

/// A [`Channel`] in the form in which it is sent to a shim.
pub struct ChannelParts {
    pub checks: Checks,
    pub files: Vec<OwnedFd>,
}

/// A task that has started. Dropping it tells the supervisor that the caller is gone.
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
    unacknowledged: Arc<Unacknowledged>,
}

impl Channel {
    /// A connection over the supervisor's socket.
    pub(super) fn direct(
        socket: StdStream,
        liveness: Liveness,
        oom_kills: OomKills,
    ) -> Result<Self, ExecError> {
        let socket = UnixStream::from_std(socket).map_err(|error| cannot_reach(&error))?;
        Ok(Self::new(Duplex::Unix(socket), liveness, oom_kills))
    }

    pub(super) fn new(stream: Duplex, liveness: Liveness, oom_kills: OomKills) -> Self {
        Self { stream, checks: Checks { liveness, oom_kills } }
    }

    /// Takes it apart, for a shim.
    pub fn into_parts(self) -> io::Result<ChannelParts> {
        Ok(ChannelParts { checks: self.checks, files: self.stream.into_files()? })
    }

    pub fn from_parts(checks: Checks, files: Vec<OwnedFd>) -> io::Result<Self> {
        Ok(Self { stream: Duplex::from_files(files)?, checks })
    }

    /// Sends the task, and waits until it has started.
    pub async fn start(self, task: &v1::ExecTask) -> Result<Task, TunnelFailure> {
        let (reader, writer) = tokio::io::split(self.stream);
        self.checks.start(Box::new(reader), Box::new(writer), task).await
    }
}

impl Checks {
    async fn start(self, reader: Reader, writer: Writer, task: &v1::ExecTask) -> Result<Task, TunnelFailure> {
        let Self { liveness, oom_kills } = self;
        let overdue = Box::pin(start_timeout(liveness.clone()));
        let unacknowledged = Arc::new(Unacknowledged::default());
        let protocol = Protocol::new(task, Arc::clone(&unacknowledged));
        let mut outputs = Outputs::new(Frames::new(reader), protocol, liveness, oom_kills);
        let mut inputs = Inputs { writer, unacknowledged };
        let starting = async {
            let mut request = Vec::new();
            frame::encode(task, &mut request);
            // A supervisor that refuses the task may close the connection first. Its response says why.
            let _ = inputs.writer.write_all(&request).await;
            outputs.started().await
        };
        let started = tokio::select! {
            biased;
            started = starting => started?,
            reason = overdue => return Err(failure(TunnelFailureKind::CanNotStart, reason)),
        };
        Ok(Task { started, inputs, outputs })
    }
}

/// Returns when a task should have started, with the reason for its failure.
async fn start_timeout(liveness: Liveness) -> String {
    let began = Instant::now();
    let mut counted_from = began;
    while counted_from.elapsed() < START_DEADLINE {
        sleep(COPY_CHECK_INTERVAL).await;
        if liveness.is_being_copied().await {
            counted_from = Instant::now();
            if began.elapsed() > COPY_DEADLINE {
                let minutes = COPY_DEADLINE.as_secs() / 60;
                return format!(
                    "timed out after {minutes} minutes waiting for a copy of the sandbox's files"
                );
            }
        }
    }
    format!("timed out after {START_DEADLINE:?} waiting for the sandbox's supervisor")
}

impl Inputs {
    /// Sends one message. An error means that the task has ended, which [`Outputs`] will report.
    pub async fn send(&mut self, input: &v1::ExecInput) -> io::Result<()> {
        if let Some(Input::Stdin(bytes)) = &input.input {
            self.unacknowledged.add(bytes.len() as u64);
        }
        self.writer.write_all_buf(&mut frame::split(input.clone())).await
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
