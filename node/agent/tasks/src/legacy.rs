//! Commands and copies in a container that has no supervisor: one that release 0.1.0 started, an adopted one, or one that
//! no longer runs.
//!
//! Frozen: it gets fixes, but nothing new. Use a task of the supervisor, which [`super::exec`] relays.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use sandkeeper_agent_runtimes::runtime::exec::{Exec, ExecRequest, ExecSpec, FilesTask, Size};
use sandkeeper_agent_runtimes::runtime::{Tasks, needs_supervisor};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_supervisor::STDIN_WINDOW;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::input::{InputBuffer, Space};
use super::{CHUNK_BYTES, Down, Failure, Gone, Tunnel, Up};

/// A command's children may keep its output open after it exits. Reading stops after the drain timeout, or after more
/// than any pipe holds (fs.pipe-max-size).
const MAX_PIPE_BYTES: usize = 1024 * 1024;
/// A terminal's end-of-input character, Ctrl-D.
const END_OF_TRANSMISSION: Bytes = Bytes::from_static(b"\x04");

/// Starts the command, and relays its streams until it exits. It is stopped if the caller disconnects.
pub(super) async fn run(
    tunnel: &mut Tunnel,
    buffer: &InputBuffer,
    runtime: &dyn Tasks,
    sandbox_id: &str,
    task: v1::ExecTask,
) -> Result<(), Failure> {
    use v1::exec_task::Task;
    let exec = match task.task {
        Some(Task::Command(command)) if command.session == i32::from(v1::SessionKind::Unspecified) => {
            runtime.exec(sandbox_id, spec(command)).await?
        }
        Some(Task::ReadFiles(v1::ReadFiles { path, user, .. })) if user.is_empty() => {
            runtime.copy(sandbox_id, FilesTask::Read { path: path.into() }).await?
        }
        Some(Task::WriteFiles(v1::WriteFiles { path, into_directory, user, keep_owners: false }))
            if user.is_empty() =>
        {
            runtime.copy(sandbox_id, FilesTask::Write { path: path.into(), into_directory }).await?
        }
        _ => return Err(needs_supervisor().into()),
    };
    let Tunnel { up, down } = tunnel;
    join(up, down, buffer, exec).await
}

fn spec(wire: v1::ExecCommand) -> ExecSpec {
    let v1::ExecCommand { command, envs, working_dir, terminal, stdin, user, .. } = wire;
    ExecSpec { command, envs, working_dir, terminal: terminal.map(size), stdin, user }
}

fn size(wire: v1::TerminalSize) -> Size {
    let most = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    Size { rows: most(wire.rows), columns: most(wire.columns) }
}

async fn join(up: &Up, down: &mut Down, buffer: &InputBuffer, exec: Exec) -> Result<(), Failure> {
    let Exec { stdin, stdout, stderr, requests, end, drain_timeout } = exec;
    let is_terminal = stderr.is_none();
    let started = v1::ExecStarted { stdin_window: STDIN_WINDOW as u64, ..v1::ExecStarted::default() };
    if up.send(Output::Started(started)).await.is_err() {
        return Ok(());
    }
    let (queue, waiting) = mpsc::unbounded_channel();
    let read_input = InputReader { queue: Some(queue), buffer, requests, is_terminal }.listen(down);
    let ended = CancellationToken::new();
    let work = async {
        let end = async {
            let end = end.await;
            ended.cancel();
            end
        };
        let stderr = async {
            match stderr {
                Some(stderr) => forward_output(stderr, Output::Stderr, up, &ended, drain_timeout).await,
                None => Ok(()),
            }
        };
        let (end, out, err) =
            tokio::join!(end, forward_output(stdout, Output::Stdout, up, &ended, drain_timeout), stderr);
        (end, out.and(err))
    };
    let (end, forwarded) = tokio::select! {
        done = work => done,
        // Dropping these stops the command.
        result = read_input => return result,
        () = feed(stdin, waiting, up) => return Ok(()),
    };
    let exit_code = end.map_err(|reason| {
        Failure::new(
            v1::TunnelFailureKind::Unspecified,
            format!("cannot determine the command's exit status: {reason}"),
        )
    })?;
    if forwarded.is_ok() {
        // The caller may be gone.
        let _ = up.send(Output::Exited(v1::ExecExited { exit_code, usage: None })).await;
    }
    Ok(())
}

/// Queued input. Dropping it frees its share of the buffer.
type Queued = (Bytes, Space);

/// Reads the caller's messages to a command.
struct InputReader<'a> {
    /// `None` once its standard input has ended.
    queue: Option<mpsc::UnboundedSender<Queued>>,
    buffer: &'a InputBuffer,
    requests: mpsc::Sender<ExecRequest>,
    is_terminal: bool,
}

impl InputReader<'_> {
    /// Runs until the caller is gone.
    async fn listen(mut self, down: &mut Down) -> Result<(), Failure> {
        while let Some(message) = down.next().await {
            let request = match message.input.and_then(|input| input.input) {
                Some(Input::Stdin(bytes)) => {
                    self.enqueue(bytes).await?;
                    continue;
                }
                Some(Input::EndOfStdin(_)) => {
                    if self.is_terminal {
                        self.enqueue(END_OF_TRANSMISSION).await?;
                    }
                    self.queue = None;
                    continue;
                }
                Some(Input::Resize(wire)) => ExecRequest::Resize(size(wire)),
                Some(Input::Signal(number)) => ExecRequest::Signal(number),
                Some(Input::CellStarted(_) | Input::CellEnded(_)) | None => continue,
            };
            // An error means that the command has exited, which is reported next.
            let _ = self.requests.send(request).await;
        }
        Ok(())
    }

    /// Blocks only for callers that exceed the window.
    async fn enqueue(&self, bytes: Bytes) -> Result<(), Failure> {
        let Some(queue) = &self.queue else { return Ok(()) };
        let space = self.buffer.reserve(bytes.len()).await.map_err(|full| Failure::interrupted(&full))?;
        // The other end lives as long as the command.
        let _ = queue.send((bytes, space));
        Ok(())
    }
}

/// Writes a command's input. Returns only when the caller is gone.
async fn feed(
    mut stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    mut waiting: mpsc::UnboundedReceiver<Queued>,
    up: &Up,
) {
    while let Some((bytes, buffer_space)) = waiting.recv().await {
        if let Some(open) = &mut stdin
            && open.write_all(&bytes).await.is_err()
        {
            // The command has closed its input. Discard the rest, so that the caller is not blocked.
            stdin = None;
        }
        drop(buffer_space);
        if up.send(Output::StdinTaken(bytes.len() as u64)).await.is_err() {
            return;
        }
    }
    drop(stdin);
    std::future::pending().await
}

/// Forwards a command's output until it ends.
async fn forward_output(
    mut from: impl AsyncRead + Unpin,
    output: fn(Bytes) -> Output,
    up: &Up,
    ended: &CancellationToken,
    mut drain_timeout: Duration,
) -> Result<(), Gone> {
    let mut buffer = BytesMut::new();
    // Both limits are totals for the output after the exit.
    let mut rest = MAX_PIPE_BYTES;
    while rest > 0 {
        // Small reads share one allocation.
        if buffer.capacity() < CHUNK_BYTES / 8 {
            buffer.reserve(CHUNK_BYTES);
        }
        let was_over = ended.is_cancelled();
        let began = Instant::now();
        let silent = async {
            ended.cancelled().await;
            tokio::time::sleep(drain_timeout).await;
        };
        let read = tokio::select! {
            biased;
            read = from.read_buf(&mut buffer) => read,
            () = silent => return Ok(()),
        };
        match read {
            // An error means that there is nothing more to be read.
            Ok(0) | Err(_) => return Ok(()),
            Ok(read) if was_over => {
                rest = rest.saturating_sub(read);
                drain_timeout = drain_timeout.saturating_sub(began.elapsed());
            }
            Ok(_) => {}
        }
        up.send(output(buffer.split().freeze())).await?;
    }
    Ok(())
}
