//! Starts what [`crate::shim::enter`] does, and stands by it on the agent's side.

use std::ffi::OsStr;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdSocket;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::terminal::Terminal;
use super::{Exec, ExecEnd, ExecError, ExecRequest, REQUESTS, Size};
use crate::blocking::blocking;
use crate::runtime::guards::{ForkClient, nothing};
use crate::shim;
use crate::shim::enter::{Order, Report};

/// The longest that a start may take before it counts as failed.
const START_DEADLINE: Duration = Duration::from_secs(10);
/// What a command has written itself is in the pipe when it ends.
const SILENCE: Duration = Duration::from_millis(100);

/// Does the order in its sandbox. `fork_client`: what starts the stages. `ended`: cancelled when the sandbox has ended.
pub(in crate::runtime) async fn enter(
    fork_client: Arc<ForkClient>,
    order: Order,
    terminal: Option<Size>,
    stdin: bool,
    ended: CancellationToken,
) -> Result<Exec, ExecError> {
    let failed = |error: io::Error| ExecError::CanNotStart(format!("cannot start the command: {error}"));
    let (files, ours) = Files::open(terminal, stdin).map_err(failed)?;
    let started = blocking(move || start(&fork_client, &order, &files)).await;
    let (reader, writer) = UnixStream::from_std(started.map_err(failed)?).map_err(failed)?.into_split();
    let mut reports = BufReader::new(reader).lines();
    match timeout(START_DEADLINE, next(&mut reports)).await {
        Ok(Ok(Report::Started)) => {}
        Ok(Ok(Report::NotFound(reason))) => return Err(ExecError::NotFound(reason)),
        Ok(Ok(Report::Failed(reason)) | Err(reason)) => return Err(ExecError::CanNotStart(reason)),
        Ok(Ok(report)) => {
            return Err(ExecError::CanNotStart(format!("the command did not start: {report:?}")));
        }
        Err(_) => {
            return Err(ExecError::CanNotStart(format!(
                "timed out after {START_DEADLINE:?} waiting for the process to start"
            )));
        }
    }
    let (requests, queue) = mpsc::channel(REQUESTS);
    let terminal = match &ours {
        Ours::Terminal(terminal) => Some(terminal.clone()),
        Ours::Pipes { .. } => None,
    };
    let running = RunningCommand { reports, writer: Some(writer), queue, terminal, ended };
    let end = Box::pin(running.until_the_end());
    Ok(match ours {
        Ours::Terminal(terminal) => {
            let stdin: Box<dyn tokio::io::AsyncWrite + Send + Unpin> = Box::new(terminal.clone());
            Exec {
                stdin: Some(stdin),
                stdout: Box::new(terminal),
                stderr: None,
                requests,
                end,
                silence: SILENCE,
            }
        }
        Ours::Pipes { stdin, stdout, stderr } => {
            let stdin = stdin.map(|pipe| Box::new(pipe) as Box<dyn tokio::io::AsyncWrite + Send + Unpin>);
            Exec {
                stdin,
                stdout: Box::new(stdout),
                stderr: Some(Box::new(stderr)),
                requests,
                end,
                silence: SILENCE,
            }
        }
    })
}

/// The command's ends of its files, in their order; one stands for all.
struct Files(Vec<OwnedFd>);

/// The agent's ends of the command's files.
enum Ours {
    Terminal(Terminal),
    Pipes { stdin: Option<pipe::Sender>, stdout: pipe::Receiver, stderr: pipe::Receiver },
}

impl Files {
    fn open(terminal: Option<Size>, stdin: bool) -> io::Result<(Self, Ours)> {
        if let Some(size) = terminal {
            let (ours, theirs) = Terminal::open(size)?;
            return Ok((Self(vec![theirs]), Ours::Terminal(ours)));
        }
        let (read_stdin, write_stdin): (OwnedFd, _) = if stdin {
            let (reader, writer) = io::pipe()?;
            (reader.into(), Some(sender(writer)?))
        } else {
            (std::fs::File::open("/dev/null")?.into(), None)
        };
        let ((stdout, write_stdout), (stderr, write_stderr)) = (io::pipe()?, io::pipe()?);
        let ours = Ours::Pipes { stdin: write_stdin, stdout: receiver(stdout)?, stderr: receiver(stderr)? };
        Ok((Self(vec![read_stdin, write_stdout.into(), write_stderr.into()]), ours))
    }
}

fn sender(writer: PipeWriter) -> io::Result<pipe::Sender> {
    pipe::Sender::from_owned_fd(writer.into())
}

fn receiver(reader: PipeReader) -> io::Result<pipe::Receiver> {
    pipe::Receiver::from_owned_fd(reader.into())
}

/// Starts the stage that stays outside, and gives it its order. It ends the command when the socket does, and itself after it.
fn start(fork_client: &ForkClient, order: &Order, files: &Files) -> io::Result<StdSocket> {
    let (socket, theirs) = StdSocket::pair()?;
    let nothing = nothing()?;
    let arguments = ["sandkeeper", shim::ENTER].map(OsStr::new);
    fork_client.start(&arguments, [theirs.as_fd(), nothing.as_fd(), nothing.as_fd()])?;
    drop(theirs);
    socket.set_write_timeout(Some(START_DEADLINE))?;
    let borrowed: Vec<_> = files.0.iter().map(AsFd::as_fd).collect();
    shim::send(&socket, order, &borrowed)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

async fn next(reports: &mut Lines<BufReader<OwnedReadHalf>>) -> Result<Report, String> {
    let gone = || "the command's supervisor was killed".to_owned();
    let line = reports.next_line().await.map_err(|error| error.to_string())?.ok_or_else(gone)?;
    serde_json::from_str(&line)
        .map_err(|error| format!("invalid message {line:?} from the command's supervisor: {error}"))
}

/// Stands by a command that runs.
struct RunningCommand {
    reports: Lines<BufReader<OwnedReadHalf>>,
    /// Signals go there. `None`: the command was told to end.
    writer: Option<OwnedWriteHalf>,
    queue: mpsc::Receiver<ExecRequest>,
    terminal: Option<Terminal>,
    ended: CancellationToken,
}

impl RunningCommand {
    async fn until_the_end(mut self) -> ExecEnd {
        loop {
            tokio::select! {
                report = next(&mut self.reports) => break match report? {
                    Report::Exited(code) => Ok(code),
                    Report::Signalled(number) => Ok(128 + number),
                    report => Err(format!("unexpected message {report:?} from the command's supervisor")),
                },
                Some(request) = self.queue.recv() => self.send_request(request).await,
                // Without namespaces it does not end with its sandbox by itself.
                () = self.ended.cancelled(), if self.writer.is_some() => self.writer = None,
            }
        }
    }

    async fn send_request(&mut self, request: ExecRequest) {
        match (request, &mut self.writer, &self.terminal) {
            (ExecRequest::Signal(number), Some(writer), _) => {
                if let Ok(number @ 1..) = u8::try_from(number) {
                    // If it can't be told it has ended, which the next word says.
                    let _ = writer.write_all(&[number]).await;
                }
            }
            (ExecRequest::Resize(size), _, Some(terminal)) => {
                if let Err(error) = terminal.resize(size) {
                    tracing::debug!(%error, "cannot resize a terminal");
                }
            }
            _ => {}
        }
    }
}
