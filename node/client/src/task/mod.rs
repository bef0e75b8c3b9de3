//! Tasks that resume after the loss of a control node, an agent or the quorum (`docs/reference/tasks.md`).
//!
//! Each method returns `None` if nothing was started and the plain RPC must be used, as with an older cluster.

mod call;
mod driver;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message as _;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_transport::is_silent;
use sandkeeper_transport::replay::Position;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::DropGuard;
use tonic::{Code, Streaming};

use self::call::Call;
use self::driver::{Channels, Delivered, Driver};
use crate::client::Client;
use crate::error::{ClientError, Refusal};
use crate::failure::broken;
use crate::retry::agent_call::Attempt;
use crate::transport::balancer::TaskSlot;
use crate::transport::open_tasks::Registration;

/// The most inputs that wait for the window.
const QUEUED_INPUTS: usize = 4;
/// How long a server that was picked at random may take to accept a connection, before the preferred one is used.
const GUESS_TIMEOUT: Duration = Duration::from_millis(250);
/// The most results that are merged, as on a control node. A sandbox is not trusted to keep to its own limit.
const MAX_RESULT_BYTES: usize = 3 * 1024 * 1024;
const MAX_RESULT_ENTRIES: usize = 10_000;

/// A task that has started.
pub(crate) struct Started {
    pub(crate) first: v1::ExecStarted,
    pub(crate) inputs: mpsc::Sender<v1::ExecInput>,
    pub(crate) outputs: Outputs,
}

/// A task that has sent its first result.
pub(crate) struct Streamed {
    pub(crate) first: v1::TaskResult,
    pub(crate) outputs: Outputs,
}

/// The later outputs of a task.
#[derive(Debug)]
pub(crate) struct Outputs {
    pub(crate) server: String,
    /// The task is closed when the last clone is dropped.
    pub(crate) guard: Arc<DropGuard>,
    delivered: mpsc::UnboundedReceiver<Delivered>,
    consumed: watch::Sender<Position>,
    extra_window: Arc<AtomicUsize>,
    has_exited: bool,
}

/// The responses of a streaming RPC, or the task that replaces it.
#[derive(Debug)]
pub(crate) enum Source<T> {
    Resumable(Outputs),
    Plain(String, Box<Streaming<T>>),
}

impl<T: Default> Source<T> {
    pub(crate) fn plain(attempt: &Attempt<'_>, responses: Streaming<T>) -> Self {
        Self::Plain(attempt.server.to_owned(), Box::new(responses))
    }

    /// The next response, which may be empty. `fill` puts a task's output into one. Cancel safe.
    pub(crate) async fn next(&mut self, fill: fn(Output, &mut T)) -> Result<Option<T>, ClientError> {
        match self {
            Self::Resumable(outputs) => Ok(outputs.next_of_operation().await?.map(|output| {
                let mut response = T::default();
                fill(output, &mut response);
                response
            })),
            Self::Plain(server, responses) => {
                responses.message().await.map_err(|status| broken(server, &status))
            }
        }
    }
}

/// The RPC that a task stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rpc {
    Exec,
    Forward,
    /// There is no such RPC, so the task never falls back.
    Socket,
    Other,
}

/// The sandbox and the task of a file operation.
pub(crate) fn file_task(file: Option<v1::FileRef>, operation: Operation) -> v1::ExecStart {
    let v1::FileRef { sandbox, path, user, privileged } = file.unwrap_or_default();
    task_in(
        sandbox.unwrap_or_default(),
        Task::File(v1::FileOperation { path, user, operation: Some(operation), privileged }),
    )
}

pub(crate) fn task_in(sandbox: v1::SandboxRef, task: Task) -> v1::ExecStart {
    v1::ExecStart { r#ref: Some(sandbox), task: Some(task.into()) }
}

/// Whether a refusal may not apply to the plain RPC, which has other field names and may need no stream.
fn is_specific_to_tasks(error: &ClientError) -> bool {
    error.code() == Some(Code::InvalidArgument) || error.is(Reason::TooManyStreams)
}

impl Client {
    /// Starts a task exactly once. The deadline applies until it has started.
    pub(crate) fn start_task<'a>(
        &'a self,
        start: &'a v1::ExecStart,
        rpc: Rpc,
    ) -> BoxFuture<'a, Result<Option<Started>, ClientError>> {
        self.start_task_with(start, rpc, &[])
    }

    /// Like [`Self::start_task`], and sends inputs with the start, which saves a round trip. They must fit into the windows.
    pub(crate) fn start_task_with<'a>(
        &'a self,
        start: &'a v1::ExecStart,
        rpc: Rpc,
        early: &'a [v1::ExecInput],
    ) -> BoxFuture<'a, Result<Option<Started>, ClientError>> {
        Box::pin(async move {
            if !self.resumes_tasks && rpc != Rpc::Socket {
                return Ok(None);
            }
            let began = Instant::now();
            let ordered = self
                .balancer
                .as_ref()
                .map_or_else(|| self.clone(), |balancer| self.with_servers(balancer.for_task()));
            let mut client = ordered.clone();
            loop {
                let (call, slot) = match self.open_counted(&client, start).await {
                    Err(error) if rpc == Rpc::Socket => return Err(error),
                    Err(error) if error.code() == Some(Code::Unimplemented) => return Ok(None),
                    Err(error) if rpc != Rpc::Exec && is_specific_to_tasks(&error) => return Ok(None),
                    opened => opened?,
                };
                let (inputs, mut outputs) = ordered.drive(call, slot, start, rpc, early);
                match self.in_time(began, outputs.next()).await {
                    Ok(Some(Output::Started(first))) => return Ok(Some(Started { first, inputs, outputs })),
                    Ok(_) => return Err(outputs.broken("the sandbox sent output before it started the task")),
                    // Nothing has run, so the task can be opened again within the rest of the deadline.
                    Err(error) if error.is(Reason::TaskNotStarted) => {}
                    Err(error) => return Err(error),
                }
                client = ordered.with_deadline(self.deadline().saturating_sub(began.elapsed()));
            }
        })
    }

    /// Starts a task that takes no input, and waits within the deadline for its first result.
    pub(crate) async fn stream_task(&self, start: &v1::ExecStart) -> Result<Option<Streamed>, ClientError> {
        let began = Instant::now();
        let Some(Started { mut outputs, .. }) = self.start_task(start, Rpc::Other).await? else {
            return Ok(None);
        };
        match self.in_time(began, outputs.next_of_operation()).await? {
            Some(Output::Result(first)) => Ok(Some(Streamed { first, outputs })),
            _ => Err(outputs.broken("the operation ended in the sandbox before it was complete")),
        }
    }

    /// Runs a task that takes no input within the deadline, and merges its results.
    pub(crate) async fn run_task(
        &self,
        start: &v1::ExecStart,
    ) -> Result<Option<v1::TaskResult>, ClientError> {
        let began = Instant::now();
        let Some(task) = self.start_task(start, Rpc::Other).await? else { return Ok(None) };
        Box::pin(self.in_time(began, task.outputs.merge())).await.map(Some)
    }

    /// Opens a task through `ordered`, and tells this client's balancer where it went.
    async fn open_counted(
        &self,
        ordered: &Self,
        start: &v1::ExecStart,
    ) -> Result<(Call, Option<TaskSlot>), ClientError> {
        let Some(balancer) = &self.balancer else { return Ok((Call::open(ordered, start).await?, None)) };
        let first = &ordered.server(0).address;
        let _opening = balancer.count_task(first);
        // A random pick must not cost the timeout of a connection if its machine is off.
        let is_guess = *first != self.server(self.pick_first_server()).address && balancer.is_unproven(first);
        let call = tokio::select! {
            biased;
            call = Call::open(ordered, start) => call?,
            true = is_silent(first, GUESS_TIMEOUT), if is_guess => Call::open(self, start).await?,
        };
        if call.server != *first {
            balancer.report_failure(first);
        }
        let slot = balancer.count_task(&call.server);
        Ok((call, slot))
    }

    fn drive(
        &self,
        call: Call,
        slot: Option<TaskSlot>,
        start: &v1::ExecStart,
        rpc: Rpc,
        early: &[v1::ExecInput],
    ) -> (mpsc::Sender<v1::ExecInput>, Outputs) {
        // A dropped input must neither commit a file nor close the input of a process that lives on.
        let end_closes_stdin = !matches!(
            start.task.as_ref().and_then(|task| task.task.as_ref()),
            Some(Task::File(_) | Task::Attach(_) | Task::Start(v1::StartTask { detach: true, .. }))
        );
        let (sender, inputs) = mpsc::channel(QUEUED_INPUTS);
        let (outputs, delivered) = mpsc::unbounded_channel();
        let consumed = watch::Sender::default();
        let Registration { closing: dropped, running } = self.open_tasks.add();
        let extra_window = Arc::default();
        let server = call.server.clone();
        let guard = Arc::new(dropped.clone().drop_guard());
        let counts_stdin = !matches!(rpc, Rpc::Forward | Rpc::Socket);
        let channels = Channels {
            inputs,
            outputs,
            consumed: consumed.subscribe(),
            dropped,
            end_closes_stdin,
            counts_stdin,
            extra_window: Arc::clone(&extra_window),
            running: Some(running),
            _slot: slot,
        };
        tokio::spawn(Driver::new(self.clone(), call, channels, early).run());
        (sender, Outputs { server, guard, delivered, consumed, extra_window, has_exited: false })
    }

    pub(crate) async fn in_time<T>(
        &self,
        began: Instant,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let late =
            |_| ClientError::Deadline { deadline: self.deadline(), failures: Vec::new(), request_id: None };
        timeout(self.deadline().saturating_sub(began.elapsed()), work).await.map_err(late)?
    }
}

impl Outputs {
    /// Returns `None` after the exit. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Output>, ClientError> {
        if self.has_exited {
            return Ok(None);
        }
        let (output, position) =
            self.delivered.recv().await.ok_or_else(|| self.broken("the task has failed"))??;
        self.consumed.send_replace(position);
        self.has_exited = matches!(output, Output::Exited(_));
        Ok(Some(output))
    }

    /// Like [`Self::next`], for a task whose exit code must be 0.
    pub(crate) async fn next_of_operation(&mut self) -> Result<Option<Output>, ClientError> {
        match self.next().await? {
            Some(Output::Exited(v1::ExecExited { exit_code: 0, .. })) => Ok(None),
            Some(Output::Exited(v1::ExecExited { exit_code, .. })) => {
                Err(self.broken(&format!("the operation failed in the sandbox with exit code {exit_code}")))
            }
            output => Ok(output),
        }
    }

    /// The growth of the window for standard input since the last call.
    pub(crate) fn take_extra_window(&self) -> u64 {
        self.extra_window.swap(0, Ordering::Relaxed) as u64
    }

    pub(crate) async fn merge(mut self) -> Result<v1::TaskResult, ClientError> {
        let mut all = v1::TaskResult::default();
        let mut bytes = 0;
        while let Some(output) = self.next_of_operation().await? {
            let Output::Result(result) = output else { continue };
            bytes += result.encoded_len();
            all.processes.extend(result.processes);
            all.files.extend(result.files);
            all.file_events.extend(result.file_events);
            // Only one result has an id, and any id is greater than the empty one.
            all.watcher_id = all.watcher_id.max(result.watcher_id);
            if bytes > MAX_RESULT_BYTES
                || all.processes.len() + all.files.len() + all.file_events.len() > MAX_RESULT_ENTRIES
            {
                return Err(self.broken("the sandbox's response is too large"));
            }
        }
        Ok(all)
    }

    pub(crate) fn broken(&self, message: &str) -> ClientError {
        let refusal = v1::CallRefusal {
            code: Code::Aborted.into(),
            reason: Reason::ExecBroken.to_string(),
            message: message.to_owned(),
            ..Default::default()
        };
        ClientError::Refused(Box::new(Refusal::from_stream(&self.server, refusal)))
    }
}
