//! Running a command in a sandbox, with separate input and output halves.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_sandbox_request::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};
use tonic_types::StatusExt as _;

use crate::attempts::Attempts;
use crate::client::{Client, LONGEST_TIMEOUT, Retry, Server, Span};
use crate::error::{ClientError, ServerFailure, ServerFailureKind};
use crate::failure::Failure;
use crate::logs::broken;

/// The most bytes of input in one message.
const CHUNK: usize = 32 * 1024;
/// The most messages to the command that are buffered.
const AHEAD: usize = 16;

/// A running command. Dropping its [`ExecOutput`] terminates it.
#[derive(Debug)]
pub struct Exec {
    input: ExecInput,
    output: ExecOutput,
}

/// What to run in a sandbox: a command or a file transfer.
pub type ExecTask = v1::exec_task::Task;

/// The input half of an [`Exec`]. Clones write to the same command.
#[derive(Clone, Debug)]
pub struct ExecInput {
    messages: mpsc::Sender<v1::ExecSandboxRequest>,
    /// The flow-control window for standard input, in bytes.
    window: Arc<Semaphore>,
}

/// The output half of an [`Exec`].
#[derive(Debug)]
pub struct ExecOutput {
    server: String,
    stream: Streaming<v1::ExecSandboxResponse>,
    window: Arc<Semaphore>,
}

/// Output from a command, or its exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecEvent {
    /// The command wrote to its standard output or its terminal.
    Stdout(Bytes),
    /// The command wrote to its standard error.
    Stderr(Bytes),
    /// The command exited with this code, or with 128 plus the number of the signal that killed it. This is the last
    /// event.
    Exited(i32),
}

impl Client {
    /// Runs a command in a sandbox, or reads or writes files there as a tar stream. Returns once the command has
    /// started; the deadline applies only until then. The command never starts twice: if a connection breaks and the
    /// outcome is unknown, the call fails.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with a reason such as `NOT_RUNNING` (the sandbox), `PROGRAM_NOT_FOUND` or
    /// `CAN_NOT_START`.
    pub async fn exec(&self, target: v1::SandboxRef, task: ExecTask) -> Result<Exec, ClientError> {
        let task = Some(v1::ExecTask { task: Some(task) });
        let start = v1::ExecStart { r#ref: Some(target), task };
        self.find_server().await?;
        let mut attempts = Attempts::through_agent(self);
        loop {
            let budget = attempts.budget(Span::Long);
            if budget.is_zero() {
                return Err(attempts.give_up());
            }
            let server = self.server(attempts.server);
            let (failure, retry) = match timeout(budget, open(self, server, start.clone(), budget)).await {
                Ok(Ok(exec)) => {
                    self.prefer(attempts.server);
                    return Ok(exec);
                }
                // The control node itself reported that it is unavailable or busy, so nothing was started.
                Ok(Err(status)) if is_declined(&status) => {
                    (Failure::of(&server.address, &status), Retry::Always)
                }
                Ok(Err(status)) => (Failure::of(&server.address, &status), Retry::NotSent),
                Err(_) => (Failure::timed_out(&server.address, budget), Retry::NotSent),
            };
            attempts.failed(failure, retry).await?;
        }
    }
}

/// Whether a control node declined the call for now. A status from the connection or a proxy proves nothing.
fn is_declined(status: &tonic::Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
        && std::error::Error::source(status).is_none()
        && status.get_details_error_info().is_some()
}

async fn open(
    client: &Client,
    server: &Server,
    start: v1::ExecStart,
    budget: Duration,
) -> Result<Exec, tonic::Status> {
    let (messages, queue) = mpsc::channel(AHEAD);
    let first = v1::ExecSandboxRequest { message: Some(Message::Start(start)) };
    // The queue is new, so it is not full.
    let _ = messages.try_send(first);
    let mut request = Request::new(ReceiverStream::new(queue));
    // The timeout runs until the response begins, when the command has started.
    request.set_timeout(budget.min(LONGEST_TIMEOUT));
    let channel = client.metadata.attach(server.connections.dedicated());
    let stream = crate::stubs::sandbox(channel).exec_sandbox(request).await?.into_inner();
    let window = Arc::new(Semaphore::new(0));
    let input = ExecInput { messages, window: Arc::clone(&window) };
    Ok(Exec { input, output: ExecOutput { server: server.address.clone(), stream, window } })
}

impl Exec {
    /// Splits the command into halves for two tasks. A command may stop reading input until its output is read.
    pub fn split(self) -> (ExecInput, ExecOutput) {
        (self.input, self.output)
    }
}

impl ExecInput {
    /// Writes to the command's standard input, waiting while the command is not reading. Returns `false` if the
    /// command has exited.
    pub async fn write(&self, mut bytes: Bytes) -> bool {
        while !bytes.is_empty() {
            // Wait for one byte of window, then take what is available: the window may be smaller than the data.
            match self.window.acquire().await {
                // The permit returns when the command has read the byte.
                Ok(first) => first.forget(),
                Err(_) => return false,
            }
            let more = self.window.forget_permits(bytes.len().min(CHUNK) - 1);
            let piece = bytes.split_to(1 + more);
            if !self.tell(Input::Stdin(piece)).await {
                return false;
            }
        }
        true
    }

    /// Closes the command's standard input. Later writes are discarded.
    pub async fn end(&self) -> bool {
        self.tell(Input::EndOfStdin(v1::EndOfInput {})).await
    }

    /// Sends a signal, by its Linux number, to the command's process group.
    pub async fn signal(&self, number: i32) -> bool {
        self.tell(Input::Signal(number)).await
    }

    /// Resizes the command's terminal.
    pub async fn resize(&self, size: v1::TerminalSize) -> bool {
        self.tell(Input::Resize(size)).await
    }

    async fn tell(&self, input: Input) -> bool {
        let input = v1::ExecInput { input: Some(input) };
        self.messages.send(v1::ExecSandboxRequest { message: Some(Message::Input(input)) }).await.is_ok()
    }
}

impl ExecOutput {
    /// Returns the next event. Keep calling this until the command exits, because it also drives flow control for the
    /// input.
    ///
    /// # Errors
    /// If the connection to the control node, or from there to the sandbox, breaks. The command is then terminated.
    pub async fn next(&mut self) -> Result<ExecEvent, ClientError> {
        loop {
            let message = match self.stream.message().await {
                Ok(Some(message)) => message,
                Ok(None) => return Err(self.cut_off()),
                Err(status) => return Err(broken(&self.server, &status)),
            };
            match message.output.and_then(|output| output.output) {
                Some(Output::Started(v1::ExecStarted { stdin_window, .. })) => self.grow_window(stdin_window),
                Some(Output::StdinTaken(bytes)) => self.grow_window(bytes),
                Some(Output::Stdout(bytes)) => return Ok(ExecEvent::Stdout(bytes)),
                Some(Output::Stderr(bytes)) => return Ok(ExecEvent::Stderr(bytes)),
                Some(Output::Exited(v1::ExecExited { exit_code, .. })) => {
                    self.window.close();
                    return Ok(ExecEvent::Exited(exit_code));
                }
                _ => {}
            }
        }
    }

    fn grow_window(&self, bytes: u64) {
        let most = Semaphore::MAX_PERMITS - self.window.available_permits();
        self.window.add_permits(usize::try_from(bytes).unwrap_or(most).min(most));
    }

    fn cut_off(&self) -> ClientError {
        let message = "the stream closed before the command exited".to_owned();
        let kind = ServerFailureKind::Unavailable;
        ClientError::Unreachable(vec![ServerFailure { server: self.server.clone(), kind, message }])
    }
}

impl Drop for ExecOutput {
    fn drop(&mut self) {
        self.window.close();
    }
}
