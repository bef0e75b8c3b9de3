//! A command in a sandbox: its caller and its agent, joined.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_sandbox_request::Message;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_statemachine::{AgentId, Phase, Rejection, Sandbox, SandboxRef, State};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::exec::exec_task;
use super::convert::invalid;
use super::convert::target::only_sandbox_ref;
use super::scope::Namespaced;
use super::status::{Problem, rejected};
use super::tunnel::{Route, failed, relay};
use super::{Api, oversized};
use crate::replica::View;
use crate::sessions::Relayed;

/// How long a caller may take to say what it wants.
const FIRST_MESSAGE: Duration = Duration::from_secs(10);
/// How long an agent may take to start the command, once it has dialled. It gives up by itself sooner.
const START: Duration = Duration::from_secs(20);

/// Before the caller's deadline, so that he is told what was waited for.
const ANSWER: Duration = Duration::from_millis(500);

/// Input that is on its way to a command, bytes: a little less than its agent can buffer.
const INPUT_CAPACITY: usize = 2 * 1024 * 1024 - 4096;
/// About what a message costs beside its bytes, as agents count it.
const MESSAGE_OVERHEAD: usize = 64;

/// The reason of a command whose tunnel broke.
const EXEC_BROKEN: &str = "EXEC_BROKEN";

type Outputs = BoxStream<'static, Result<v1::ExecSandboxResponse, Status>>;

impl Api {
    /// Runs a command in a sandbox. It is answered when the command runs, so that whatever keeps it from that is the answer.
    pub(super) async fn exec(
        &self,
        mut inbound: Streaming<v1::ExecSandboxRequest>,
        call: Call,
    ) -> Result<Outputs, Status> {
        let first = self.unless_stopped(timeout(FIRST_MESSAGE, inbound.message())).await?;
        let first =
            first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first message"))??;
        let Some(Message::Start(mut start)) = first.and_then(|first| first.message) else {
            return Err(rejected(&invalid("start", "must be the first message")));
        };
        start.confine(&call.scope())?;
        let task = exec_task(start.task.clone()).map_err(|rejection| rejected(&rejection))?;
        let wanted = only_sandbox_ref(start.r#ref.as_ref()).map_err(|rejection| rejected(&rejection))?;
        let (state, sandbox) = self.started(&wanted, &call).await?;
        let agent = agent_of_running(&sandbox)?;
        if let Some(principal) = call.actor.principal() {
            state.may_enter(principal, &sandbox).map_err(|rejection| rejected(&rejection))?;
        }
        let id = sandbox.id.to_string();
        // The agent may have started the command. UNAVAILABLE would invite a retry.
        let broken = |why: &str| Problem::new(Code::Aborted, EXEC_BROKEN, why).status();
        let shutting_down = "this node is shutting down, which stops the command";
        // The start has its own deadline once the sandbox runs.
        let call = Call { deadline: Instant::now() + DEFAULT_DEADLINE, ..call };
        let mut tunnel =
            match self.route(&state, agent, id.clone(), Kind::Exec(task), &call, "the sandbox").await? {
                Route::Direct(tunnel) => tunnel,
                Route::Detour(detour) => {
                    // The other node trusts this one, so it gets the id of the sandbox that was checked here.
                    let r#ref = Some(v1::SandboxRef { sandbox_id: id, ..v1::SandboxRef::default() });
                    let opened = detour.exec(v1::ExecStart { r#ref, ..start }, &self.inner.tasks, broken);
                    self.unless_stopped(opened).await.map_err(|_| broken(shutting_down))??
                }
            };
        let begun = match self.unless_stopped(timeout(START, tunnel.up.recv())).await {
            Ok(Ok(Some(Ok(Relayed::Output(output))))) => output,
            Ok(Ok(Some(Ok(Relayed::Log(_))))) => {
                return Err(broken("the agent sent a log instead of output"));
            }
            Ok(Ok(Some(Err(failure)))) => return Err(failed(failure, EXEC_BROKEN)),
            Ok(Ok(None)) => return Err(broken("the agent closed the tunnel")),
            Ok(Err(_)) => return Err(broken("the agent did not start the command in time")),
            Err(_) => return Err(broken(shutting_down)),
        };
        let capacity = Arc::new(Semaphore::new(INPUT_CAPACITY));
        let (reject, rejection) = oneshot::channel();
        let (down, end) = (tunnel.down.clone(), tunnel.end.clone());
        self.inner.tasks.spawn(hear(inbound, down, end, Arc::clone(&capacity), reject));
        let stop = self.parts().stop.clone();
        let nothing = || answer(Output::StdinTaken(0));
        let answers = relay(tunnel, stop, EXEC_BROKEN, nothing, move |relayed| {
            let Relayed::Output(output) = relayed else { return None };
            if let Output::StdinTaken(bytes) = &output {
                capacity.add_permits(permits_for(usize::try_from(*bytes).unwrap_or(usize::MAX)));
            }
            Some(answer(output))
        });
        let (mut answers, mut rejection) = (answers, rejection.fuse());
        let answers = stream::poll_fn(move |context| {
            let next = answers.poll_next_unpin(context);
            // Rejected input also ends the tunnel. The caller gets the cause.
            match rejection.poll_unpin(context) {
                Poll::Ready(Ok(status)) => Poll::Ready(Some(Err(status))),
                _ => next,
            }
        });
        Ok(stream::iter([Ok(answer(begun))]).chain(answers).boxed())
    }

    /// A sandbox that is there, and the state that it is in. One that is about to start is waited for, until the deadline.
    async fn started(&self, wanted: &SandboxRef, call: &Call) -> Result<(State, Sandbox), Status> {
        let read = self.read(None, call.deadline).await?;
        let found = call.scope().find(&read.state, wanted).map_err(|rejection| rejected(&rejection))?.clone();
        if !starts(&found) {
            return Ok((read.state, found));
        }
        // What is held is copied where it changes.
        drop(read);
        let replica = self.parts().raft.replica();
        let no_more = |view: &View| {
            let now = view.state.sandbox(&found.id);
            now.is_none_or(|now| !starts(now)).then(|| now.cloned())
        };
        let wait = self.parts().waiters.until(&found.id, replica, call.deadline - ANSWER, no_more);
        match self.unless_cut_off(wait).await? {
            Some((view, Some(now))) => Ok((view.state.clone(), now)),
            Some((_, None)) => Err(rejected(&Rejection::SandboxNotFound(found.spec.name.to_string()))),
            None => Ok((replica.state(), found)),
        }
    }
}

fn starts(sandbox: &Sandbox) -> bool {
    matches!(sandbox.status.phase, Phase::Pending | Phase::Allocated)
}

fn answer(output: Output) -> v1::ExecSandboxResponse {
    v1::ExecSandboxResponse { output: Some(v1::ExecOutput { output: Some(output) }) }
}

/// The agent of a sandbox that runs.
fn agent_of_running(sandbox: &Sandbox) -> Result<&AgentId, Status> {
    let is = sandbox.status.phase;
    if let (Phase::Running, Some(agent)) = (is, &sandbox.status.agent) {
        return Ok(agent);
    }
    let name = is.as_str();
    let advice = match is {
        Phase::Pending | Phase::Allocated => "wait until it runs (`sandkeeper wait`)",
        Phase::Stopping | Phase::Stopped => "start it first (`sandkeeper start`)",
        _ => "`sandkeeper explain` shows why; `sandkeeper reset` restarts it without its files",
    };
    let text =
        format!("sandbox {} is {name}, but commands require a RUNNING sandbox: {advice}", sandbox.spec.name);
    Err(Problem::new(Code::FailedPrecondition, "NOT_RUNNING", text).with("phase", &name).status())
}

/// What a message of so many bytes takes of [`INPUT_CAPACITY`].
fn permits_for(bytes: usize) -> usize {
    bytes.saturating_add(MESSAGE_OVERHEAD).min(INPUT_CAPACITY)
}

/// Passes on what a caller says, until it has said all, or has gone. As long as there is no capacity at the agent it waits here, where it still
/// hears of the caller's end: nobody could tell the agent, with the way there full.
async fn hear(
    mut inbound: Streaming<v1::ExecSandboxRequest>,
    down: mpsc::Sender<v1::ExecInput>,
    end: CancellationToken,
    capacity: Arc<Semaphore>,
    reject: oneshot::Sender<Status>,
) {
    let listen = async {
        loop {
            let (input, is_last) = match inbound.message().await {
                Ok(Some(v1::ExecSandboxRequest { message: Some(Message::Input(input)) })) => (input, false),
                Ok(None) => (v1::ExecInput { input: Some(Input::EndOfStdin(v1::EndOfInput {})) }, true),
                // A second start, or what a newer client says.
                Ok(Some(_)) => continue,
                Err(status) => {
                    if let Some(status) = oversized::exceeded_limit(&status) {
                        // The caller may be gone.
                        let _ = reject.send(status);
                    }
                    end.cancel();
                    return;
                }
            };
            if let Some(Input::Stdin(bytes)) = &input.input {
                let taken = capacity.acquire_many(permits_for(bytes.len()) as u32).await;
                taken.expect("the semaphore is never closed").forget();
            }
            if down.send(input).await.is_err() || is_last {
                return;
            }
        }
    };
    end.run_until_cancelled(listen).await;
}
