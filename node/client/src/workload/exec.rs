//! Running a command in a sandbox, with separate input and output halves.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{attach_process_request, exec_sandbox_request};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::client::{Client, Kind};
use crate::error::{ClientError, ServerFailure, ServerFailureKind};
use crate::failure::broken;
use crate::retry::agent_call::Attempt;
use crate::task::{Outputs, Rpc, Started, task_in};
use crate::transport::connections::Reusable;
use crate::transport::stubs;

/// The most bytes of input in one message. On a very slow link, a larger one would look like silence.
const CHUNK_BYTES: usize = 64 * 1024;
/// The same, once the input has flowed fast enough for the other end to widen its window.
const WIDE_CHUNK_BYTES: usize = 256 * 1024;
/// The most messages to the command that are buffered.
const QUEUED_INPUTS: usize = 16;

/// A running command. Dropping its [`ExecOutput`] terminates it, unless it is detached.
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
    messages: mpsc::Sender<v1::ExecInput>,
    /// The flow-control window for standard input, in bytes.
    window: Arc<Semaphore>,
    chunk_bytes: Arc<AtomicUsize>,
}

/// The output half of an [`Exec`].
#[derive(Debug)]
pub struct ExecOutput {
    server: String,
    connection: Option<Reusable>,
    responses: Responses,
    window: Arc<Semaphore>,
    chunk_bytes: Arc<AtomicUsize>,
    /// The size of the window while no input is in flight.
    full_window: u64,
    /// An empty input was acknowledged, or the control node has sent a keepalive after a long silence.
    empty_input_taken: bool,
    process: Option<v1::Process>,
    offset: u64,
    skipped: u64,
    usage: Option<v1::ProcessUsage>,
    /// The file that a file task has described.
    pub(crate) file: Option<v1::FileInfo>,
}

#[derive(Debug)]
enum Responses {
    Resumable(Outputs),
    Plain(Box<Plain>),
}

#[derive(Debug)]
enum Plain {
    Exec(Streaming<v1::ExecSandboxResponse>),
    Attach(Streaming<v1::AttachProcessResponse>),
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
    /// started; the deadline applies only until then. The command never starts twice. It resumes within two minutes
    /// after the loss of a control node, its agent or the quorum.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with a reason such as `NOT_RUNNING` (the sandbox), `PROGRAM_NOT_FOUND` or
    /// `CAN_NOT_START`.
    pub async fn exec(&self, target: v1::SandboxRef, task: ExecTask) -> Result<Exec, ClientError> {
        self.check_task(&task).await?;
        let start = &task_in(target, task);
        if let Some(task) = self.start_task(start, Rpc::Exec).await? {
            return Ok(Exec::resumable(task, None));
        }
        self.call_agent(Kind::STREAM_ONCE, |attempt| async move {
            let (inputs, queue) = mpsc::channel(QUEUED_INPUTS);
            let request = attempt.request(exec_requests(start.clone(), queue));
            let responses = stubs::sandbox(attempt.transport()).exec_sandbox(request).await?.into_inner();
            Ok(Exec::plain(attempt, inputs, Plain::Exec(responses)))
        })
        .await
    }

    /// Attaches to a detached process. Dropping the result neither stops the process nor closes its input. If the
    /// stream breaks, attach again at [`ExecOutput::offset`].
    ///
    /// # Errors
    /// [`ClientError::Refused`] with a reason such as `NOT_FOUND_IN_SANDBOX` (the process) or `NOT_RUNNING` (the
    /// sandbox).
    pub async fn attach_process(
        &self,
        target: v1::SandboxRef,
        attach: v1::AttachTask,
    ) -> Result<Exec, ClientError> {
        let wanted = attach.offset;
        let start = task_in(target.clone(), ExecTask::Attach(attach.clone()));
        if let Some(task) = self.start_task(&start, Rpc::Other).await? {
            return Ok(Exec::resumable(task, wanted));
        }
        let open = &v1::OpenAttach { r#ref: Some(target), attach: Some(attach) };
        self.call_agent(Kind::SLOW_STREAM, |attempt| async move {
            let (inputs, queue) = mpsc::channel(QUEUED_INPUTS);
            let request = attempt.request(attach_requests(open.clone(), queue));
            let responses = stubs::process(attempt.transport()).attach_process(request).await?.into_inner();
            let mut responses = Plain::Attach(responses);
            let Some(Output::Started(started)) = responses.next().await? else {
                return Err(Status::unavailable("the stream ended before the process was attached"));
            };
            let mut exec = Exec::plain(attempt, inputs, responses);
            exec.output.start(started, wanted);
            Ok(exec)
        })
        .await
    }
}

fn exec_requests(
    start: v1::ExecStart,
    inputs: mpsc::Receiver<v1::ExecInput>,
) -> impl Stream<Item = v1::ExecSandboxRequest> + Send {
    use exec_sandbox_request::Message;
    let messages =
        stream::iter([Message::Start(start)]).chain(ReceiverStream::new(inputs).map(Message::Input));
    messages.map(|message| v1::ExecSandboxRequest { message: Some(message) })
}

fn attach_requests(
    open: v1::OpenAttach,
    inputs: mpsc::Receiver<v1::ExecInput>,
) -> impl Stream<Item = v1::AttachProcessRequest> + Send {
    use attach_process_request::Message;
    let messages = stream::iter([Message::Open(open)]).chain(ReceiverStream::new(inputs).map(Message::Input));
    messages.map(|message| v1::AttachProcessRequest { message: Some(message) })
}

impl Plain {
    /// The next output that this client knows, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<Output>, Status> {
        loop {
            let message = match self {
                Self::Exec(stream) => stream.message().await?.map(|response| response.output),
                Self::Attach(stream) => stream.message().await?.map(|response| response.output),
            };
            let Some(output) = message else { return Ok(None) };
            if let Some(output) = output.and_then(|output| output.output) {
                return Ok(Some(output));
            }
        }
    }
}

impl Exec {
    fn resumable(Started { first, inputs, outputs }: Started, wanted: Option<u64>) -> Self {
        let mut exec = Self::new(outputs.server.clone(), None, inputs, Responses::Resumable(outputs));
        exec.output.start(first, wanted);
        exec
    }

    fn plain(attempt: Attempt<'_>, messages: mpsc::Sender<v1::ExecInput>, responses: Plain) -> Self {
        Self::new(
            attempt.server.to_owned(),
            attempt.connection,
            messages,
            Responses::Plain(Box::new(responses)),
        )
    }

    fn new(
        server: String,
        connection: Option<Reusable>,
        messages: mpsc::Sender<v1::ExecInput>,
        responses: Responses,
    ) -> Self {
        let window = Arc::new(Semaphore::new(0));
        let chunk_bytes = Arc::new(AtomicUsize::new(CHUNK_BYTES));
        let input =
            ExecInput { messages, window: Arc::clone(&window), chunk_bytes: Arc::clone(&chunk_bytes) };
        let output = ExecOutput {
            server,
            connection,
            responses,
            window,
            chunk_bytes,
            full_window: 0,
            empty_input_taken: false,
            process: None,
            offset: 0,
            skipped: 0,
            usage: None,
            file: None,
        };
        Self { input, output }
    }

    /// Splits the command into halves for two tasks. A command may stop reading input until its output is read.
    pub fn split(self) -> (ExecInput, ExecOutput) {
        (self.input, self.output)
    }

    /// The process. See [`ExecOutput::process`].
    pub fn process(&self) -> Option<&v1::Process> {
        self.output.process()
    }

    /// Sends one input to an attached process, waits until it has arrived, and detaches. Input that is delivered later
    /// therefore arrives later. Returns `false` if the process exited first.
    pub async fn deliver(self, message: Input) -> Result<bool, ClientError> {
        let Self { input, mut output } = self;
        let mut unsent = Bytes::new();
        let mut needs_marker = false;
        if let Input::Stdin(bytes) = message {
            unsent = bytes;
        } else {
            // Only standard input is acknowledged, so an empty one marks the position.
            needs_marker = true;
            input.send(message).await;
            input.send(Input::Stdin(Bytes::new())).await;
        }
        loop {
            input.write(unsent.split_to(unsent.len().min(input.window.available_permits()))).await;
            let is_confirmed =
                if needs_marker { output.empty_input_taken } else { !output.has_unconfirmed_input() };
            if unsent.is_empty() && is_confirmed {
                output.release_connection();
                return Ok(true);
            }
            if let Some(ExecEvent::Exited(_)) = output.receive().await? {
                return Ok(false);
            }
        }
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
            let wanted = bytes.len().min(self.chunk_bytes.load(Ordering::Relaxed));
            let more = self.window.forget_permits(wanted - 1);
            let piece = bytes.split_to(1 + more);
            if !self.send(Input::Stdin(piece)).await {
                return false;
            }
        }
        true
    }

    /// Closes the command's standard input. Later writes are discarded.
    pub async fn end(&self) -> bool {
        self.send(Input::EndOfStdin(v1::EndOfInput {})).await
    }

    /// Sends a signal, by its Linux number, to the command's process group.
    pub async fn signal(&self, number: i32) -> bool {
        self.send(Input::Signal(number)).await
    }

    /// Resizes the command's terminal.
    pub async fn resize(&self, size: v1::TerminalSize) -> bool {
        self.send(Input::Resize(size)).await
    }

    async fn send(&self, input: Input) -> bool {
        self.messages.send(v1::ExecInput { input: Some(input) }).await.is_ok()
    }
}

impl ExecOutput {
    /// Returns the next event. Keep calling this until the command exits, because it also drives flow control for the
    /// input.
    ///
    /// # Errors
    /// If the connection to the sandbox breaks, and cannot be resumed. The command is then terminated,
    /// unless it is detached.
    pub async fn next(&mut self) -> Result<ExecEvent, ClientError> {
        loop {
            if let Some(event) = self.receive().await? {
                return Ok(event);
            }
        }
    }

    /// Waits until the process is known. Call it before [`Self::next`]. A sandbox that release 0.1.0 started does not
    /// report the process.
    pub async fn started(&mut self) -> Result<Option<&v1::Process>, ClientError> {
        if self.full_window == 0 && matches!(self.responses, Responses::Plain(_)) {
            self.receive().await?;
        }
        Ok(self.process())
    }

    /// Handles one message.
    async fn receive(&mut self) -> Result<Option<ExecEvent>, ClientError> {
        let output = match &mut self.responses {
            Responses::Resumable(outputs) => {
                let output = outputs.next().await?;
                // The other end may have widened the window for input meanwhile.
                let extra = outputs.take_extra_window();
                if extra > 0 {
                    self.chunk_bytes.store(WIDE_CHUNK_BYTES, Ordering::Relaxed);
                }
                self.full_window += extra;
                self.grow_window(extra);
                output
            }
            Responses::Plain(plain) => plain.next().await.map_err(|status| broken(&self.server, &status))?,
        };
        match output.ok_or_else(|| self.cut_off())? {
            Output::Started(started) => self.start(started, None),
            Output::StdinTaken(0) => self.empty_input_taken = true,
            Output::StdinTaken(bytes) => self.grow_window(bytes),
            Output::Stdout(bytes) => return Ok(Some(ExecEvent::Stdout(self.advance_offset(bytes)))),
            Output::Stderr(bytes) => return Ok(Some(ExecEvent::Stderr(self.advance_offset(bytes)))),
            Output::Skipped(bytes) => {
                self.offset = self.offset.saturating_add(bytes);
                self.skipped = self.skipped.saturating_add(bytes);
            }
            Output::Exited(v1::ExecExited { exit_code, usage }) => {
                self.window.close();
                self.usage = usage;
                self.release_connection();
                return Ok(Some(ExecEvent::Exited(exit_code)));
            }
            Output::Result(mut result) => self.file = result.files.pop(),
            Output::EndOfStdout(_) => {}
        }
        Ok(None)
    }

    /// The process. It is known at once after an attach, and otherwise after the first event. A sandbox that release
    /// 0.1.0 started does not report it.
    pub fn process(&self) -> Option<&v1::Process> {
        self.process.as_ref()
    }

    /// The position of the next byte in the process's output, counting standard output and standard error together.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// How many bytes of output were missed so far, because the sandbox no longer kept them.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Whether input was written that the process has not confirmed. If the stream has broken, that input may be lost.
    pub fn has_unconfirmed_input(&self) -> bool {
        (self.window.available_permits() as u64) < self.full_window
    }

    /// What the process consumed, once it has exited. A sandbox that release 0.1.0 started does not report it.
    pub fn usage(&self) -> Option<&v1::ProcessUsage> {
        self.usage.as_ref()
    }

    fn release_connection(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.release();
        }
    }

    /// `wanted` is the offset that an attach has asked for.
    fn start(&mut self, started: v1::ExecStarted, wanted: Option<u64>) {
        self.skipped = wanted.map_or(0, |wanted| started.offset.saturating_sub(wanted));
        self.grow_window(started.stdin_window);
        self.full_window = started.stdin_window;
        self.process = started.process;
        self.offset = started.offset;
    }

    fn advance_offset(&mut self, bytes: Bytes) -> Bytes {
        self.offset = self.offset.saturating_add(bytes.len() as u64);
        bytes
    }

    fn grow_window(&self, bytes: u64) {
        let most = Semaphore::MAX_PERMITS - self.window.available_permits();
        self.window.add_permits(usize::try_from(bytes).unwrap_or(most).min(most));
    }

    pub(crate) fn cut_off(&self) -> ClientError {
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
