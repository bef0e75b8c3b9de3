//! The agent's side of [`sandkeeper_agent_shim::enter`].

use std::ffi::OsStr;
use std::io::{self, BufRead};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream as StdSocket};
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_shim as shim;
use sandkeeper_agent_shim::enter::{Order, Report};
use sandkeeper_async::blocking;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Exec, ExecEnd, ExecError};
use crate::runtime::shim_client::{ForkClient, nothing};

/// The longest that a start may take before it counts as failed.
const START_DEADLINE: Duration = Duration::from_secs(10);
/// The wait for output after a file copy exits. It is short, because all output is in the pipe by then.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Starts a supervisor on `listener`, and waits until it runs in the background. Blocks.
pub(in crate::runtime) fn start_supervisor(
    fork_client: &ForkClient,
    order: &Order,
    listener: UnixListener,
) -> Result<(), ExecError> {
    let started = nothing().map_err(|error| error.to_string()).and_then(|null| {
        let socket = start(fork_client, order, [listener.as_fd(), null.as_fd(), null.as_fd()]);
        drop(listener);
        let mut reports = io::BufReader::new(socket.map_err(|error| error.to_string())?).lines();
        has_started(reports.next())?;
        exit_code(reports.next()).map_err(|error| error.reason)
    });
    let reason = match started {
        Ok(0) => return Ok(()),
        Ok(code) => format!("it exited with code {code}"),
        Err(reason) => reason,
    };
    Err(ExecError::CanNotStart(format!("cannot start the sandbox's supervisor: {reason}")))
}

/// Starts a copy of files in a container that has no supervisor.
pub(in crate::runtime) async fn start_copy(
    fork_client: Arc<ForkClient>,
    order: Order,
) -> Result<Exec, ExecError> {
    let failed = |reason: String| ExecError::CanNotStart(format!("cannot start the copy: {reason}"));
    let started = blocking(move || -> io::Result<_> {
        let stdin = io::pipe()?;
        let stdout = io::pipe()?;
        let stderr = io::pipe()?;
        let socket = start(&fork_client, &order, [stdin.0.as_fd(), stdout.1.as_fd(), stderr.1.as_fd()])?;
        socket.set_nonblocking(true)?;
        Ok((
            UnixStream::from_std(socket)?,
            pipe::Sender::from_owned_fd(stdin.1.into())?,
            pipe::Receiver::from_owned_fd(stdout.0.into())?,
            pipe::Receiver::from_owned_fd(stderr.0.into())?,
        ))
    });
    let (socket, stdin, stdout, stderr) = started.await.map_err(|error| failed(error.to_string()))?;
    let mut reports = BufReader::new(socket).lines();
    let first = timeout(START_DEADLINE, reports.next_line()).await;
    let first = first.map_err(|_| failed(format!("timed out after {START_DEADLINE:?}")))?;
    has_started(first.transpose()).map_err(failed)?;
    Ok(Exec {
        stdin: Some(Box::new(stdin)),
        stdout: Box::new(stdout),
        stderr: Some(Box::new(stderr)),
        // A copy takes no signals.
        requests: mpsc::channel(1).0,
        end: Box::pin(async move { exit_code(reports.next_line().await.transpose()) }),
        drain_timeout: DRAIN_TIMEOUT,
    })
}

/// Starts the stage that stays outside, with the task's standard streams. It ends the task when the socket closes.
fn start(fork_client: &ForkClient, order: &Order, files: [BorrowedFd<'_>; 3]) -> io::Result<StdSocket> {
    let (socket, theirs) = StdSocket::pair()?;
    let nothing = nothing()?;
    let arguments = ["sandkeeper", shim::ENTER].map(OsStr::new);
    fork_client.start(&arguments, [theirs.as_fd(), nothing.as_fd(), nothing.as_fd()])?;
    drop(theirs);
    socket.set_write_timeout(Some(START_DEADLINE))?;
    socket.set_read_timeout(Some(START_DEADLINE))?;
    shim::send(&socket, order, &files)?;
    Ok(socket)
}

fn has_started(line: Option<io::Result<String>>) -> Result<(), String> {
    match report(line)? {
        Report::Started => Ok(()),
        report => Err(format!("unexpected message {report:?}")),
    }
}

fn exit_code(line: Option<io::Result<String>>) -> ExecEnd {
    match report(line)? {
        Report::Exited(code) => Ok(code),
        Report::Signalled(number) => Ok(128 + number),
        report => Err(format!("unexpected message {report:?}").into()),
    }
}

fn report(line: Option<io::Result<String>>) -> Result<Report, String> {
    let line = line.ok_or("the process that enters the sandbox was killed")?;
    let line = line.map_err(|error| format!("no response: {error}"))?;
    match serde_json::from_str(&line) {
        Ok(Report::Failed(reason)) => Err(reason),
        report => report.map_err(|error| format!("invalid message {line:?}: {error}")),
    }
}
