//! Starts a task in a sandbox, on behalf of any RPC: finds the sandbox, checks the caller, and opens a tunnel.

mod activity;
mod claimed;
pub(super) mod detour;
pub(super) mod exec;
pub(super) mod failure;
pub(super) mod file;
pub(super) mod forward;
pub(super) mod logs;
pub(super) mod process;
mod resumable;
mod running;
mod sandbox_end;
mod session;
mod socket;
mod trail;
pub(super) mod tunnel;
mod wake;

use std::pin::pin;
use std::time::Duration;

use failure::failed;
use futures::StreamExt;
use sandkeeper_control_leader::sessions::{Relayed, Tunnel};
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{AgentId, Phase, Sandbox, State, check_not_warm};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Status, Streaming};
use tunnel::Route;

pub(super) use self::running::{RunningTask, TaskInput, TaskOutputs, broken};
use self::wake::Located;
use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::catalog::commit::is_committing;
use super::convert::exec::exec_task;
use super::convert::invalid;
use super::convert::sandbox::target::only_sandbox_ref;
use super::scope::Namespaced;
use super::status::{Problem, rejected};
use crate::access::audit;

/// How long a caller may take to send the first message of a stream.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an agent may take to start the task once it has dialled. The agent's own limit is shorter.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a task is sent again because its sandbox fell asleep.
const WAKE_REPEATS: u32 = 2;

const SHUTTING_DOWN: &str = "this node is shutting down, which stops the command";

/// The tunnel of a task, and the first message in it.
struct Attached {
    first: Relayed,
    tunnel: Tunnel,
}

/// A task that its agent has accepted.
struct Opened {
    first: Relayed,
    tunnel: Tunnel,
    sandbox: Sandbox,
}

impl Api {
    /// Reads the first message of a request stream. `None`: the stream is empty.
    pub(super) async fn first_message<T>(&self, inbound: &mut Streaming<T>) -> Result<Option<T>, Status> {
        let first = self.unless_stopped(timeout(FIRST_MESSAGE_TIMEOUT, inbound.message())).await?;
        first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first message"))?
    }

    /// Starts a task in a sandbox of the caller's namespace, and returns once the task runs.
    pub(super) async fn start_task(
        &self,
        call: &Call,
        sandbox: Option<v1::SandboxRef>,
        task: Task,
    ) -> Result<RunningTask, Status> {
        let enters = enters(&task);
        let is_connection = matches!(task, Task::Connect(_));
        let is_command = matches!(task, Task::Command(_) | Task::Start(_) | Task::Attach(_));
        let Opened { first, tunnel, sandbox } = self.open_task(call, sandbox, task, None).await?;
        let Relayed::Output(Output::Started(started)) = first else {
            return Err(broken("the agent sent output before it started the command"));
        };
        let mut running = RunningTask::new(started, tunnel, self.parts().stop.clone());
        // The node that the caller has reached wakes the sandbox, and reports its end.
        if call.forwarded || !enters {
            return Ok(running);
        }
        running.outputs = self.undo_late_suspend(running.outputs, &sandbox, call);
        if is_connection {
            running.outputs = running.outputs.take_until(self.until_paused(&sandbox)).boxed();
        }
        if is_command && running.started.process.as_ref().is_none_or(|process| process.exit_code.is_none()) {
            running.outputs = self.report_sandbox_end(running.outputs, sandbox);
        }
        Ok(running)
    }

    /// Checks a task, and sends it once its sandbox runs and is reachable. With an `owner`, it is resumable.
    async fn open_task(
        &self,
        call: &Call,
        mut sandbox: Option<v1::SandboxRef>,
        task: Task,
        owner: Option<&str>,
    ) -> Result<Opened, Status> {
        audit::note(|subject| subject.task(sandbox.as_ref(), &task));
        sandbox.confine(&call.scope())?;
        let enters = enters(&task);
        let reads_egress_log = matches!(task, Task::EgressLog(_));
        let is_commit = matches!(task, Task::Commit(_) | Task::CommitLayer(_));
        let reads_layer = match &task {
            Task::CommitLayer(commit) => commit.layer_generation > 0,
            task => matches!(task, Task::ReadFiles(_)),
        };
        // Only `RunTask` closes it when the egress rules change.
        if matches!(task, Task::Socket(_)) && owner.is_none() {
            return Err(rejected(invalid("start.task.socket", "is supported only by RunTask")));
        }
        let task = &exec_task(Some(v1::ExecTask::from(task))).map_err(rejected)?;
        let wanted = &only_sandbox_ref(sandbox.as_ref()).map_err(rejected)?;
        let attempt = move || async move {
            let mut repeats = if call.forwarded || !enters { 0 } else { WAKE_REPEATS };
            loop {
                let Located { state, sandbox } = if reads_layer && is_commit {
                    // A PENDING sandbox may be waiting for this copy.
                    let state = self.read(None, call.deadline).await?.state;
                    let sandbox = call.scope().find(&state, wanted).map_err(rejected)?.clone();
                    Located { state, sandbox }
                } else {
                    Box::pin(self.find_and_wake(wanted, call, enters)).await?
                };
                let agent = match (sandbox.status.phase, &sandbox.status.agent) {
                    (Phase::Failed, Some(agent)) if reads_egress_log => agent,
                    _ if let Some(agent) = agent_of_layer(&state, &sandbox).filter(|_| reads_layer) => agent,
                    _ => agent_of_running(&sandbox, enters)?,
                };
                if enters || is_commit {
                    check_entry(call, &state, &sandbox)?;
                }
                if let Some(Task::Socket(socket)) = &task.task {
                    socket::check(socket, &state, &sandbox)?;
                }
                if is_commit {
                    Box::pin(self.check_commit(&sandbox, call)).await?;
                }
                // Its name is visible before its create returns. After a detour, the other node asks the agent.
                // The claim's plan also clears the egress log.
                if (enters || reads_egress_log)
                    && state.is_claim_with_egress(&sandbox)
                    && self.parts().sessions.get(agent).is_some()
                {
                    Box::pin(self.confirm_egress(&sandbox.id, state.revision(), None, call.deadline)).await?;
                }
                match Box::pin(self.send_task(call, &state, agent, &sandbox, task.clone(), owner)).await {
                    Err(status) if repeats > 0 && self.was_asleep(&sandbox, &status) => repeats -= 1,
                    sent => return sent.map(|Attached { first, tunnel }| Opened { first, tunnel, sandbox }),
                }
            }
        };
        self.once_reachable(call, || Box::pin(attempt())).await
    }

    /// Runs a task that takes no input until the call's deadline, and returns its merged results.
    pub(super) async fn run_task(
        &self,
        call: &Call,
        sandbox: Option<v1::SandboxRef>,
        task: Task,
    ) -> Result<v1::TaskResult, Status> {
        let task = self.start_task(call, sandbox, task).await?;
        let finished = timeout_at(call.deadline, task.finish()).await;
        finished.map_err(|_| broken("the sandbox did not finish the operation before the deadline"))?
    }

    /// Feeds a request stream to a task in the background. `convert` gets each message, and `None` at the end of the
    /// stream. tonic also reports a cancelled call as such an end. An error aborts the task, and ends its outputs.
    pub(super) fn feed<T: Send + 'static>(
        &self,
        inbound: Streaming<T>,
        input: TaskInput,
        convert: impl FnMut(Option<T>) -> Result<Option<Input>, Status> + Send + 'static,
    ) {
        self.inner.tasks.spawn(input.feed(inbound, convert));
    }

    /// Sends a checked task to the sandbox's agent, directly or through another node.
    async fn send_task(
        &self,
        call: &Call,
        state: &State,
        agent: &AgentId,
        sandbox: &Sandbox,
        task: v1::ExecTask,
        owner: Option<&str>,
    ) -> Result<Attached, Status> {
        // The start has its own deadline once the sandbox runs.
        let call = Call { deadline: Instant::now() + DEFAULT_DEADLINE, ..call.clone() };
        let sandbox_id = sandbox.id.to_string();
        let target = (&sandbox.id, &sandbox.spec.name.namespace);
        // After a detour, the other node adds the variables.
        let mut direct =
            claimed::with_variables(&session::marked(task.clone()), &sandbox.spec, &self.parts().secrets)?;
        if direct.task.as_ref().is_some_and(enters) && activity::is_redacted(state, agent, sandbox) {
            let redactor = self.parts().secrets.redactor(state, &sandbox.spec);
            direct.secrets = redactor.values().cloned().collect();
            direct.named_secrets = redactor.whole_values().cloned().collect();
        }
        // The other node trusts this one, so it gets the id of the sandbox that was checked here.
        let r#ref = Some(v1::SandboxRef { sandbox_id, ..v1::SandboxRef::default() });
        if let Some(owner) = owner {
            let open = |task| v1::RunTaskRequest {
                message: Some(v1::run_task_request::Message::Open(v1::ExecStart {
                    r#ref: r#ref.clone(),
                    task: Some(task),
                })),
                owner: owner.to_owned(),
            };
            let route =
                self.route(state, agent, target, Kind::Resumable(open(direct)), &call, "the sandbox").await?;
            return self.attach(route, open(task), Some(sandbox)).await;
        }
        let kind = Kind::Exec(direct);
        let mut tunnel = match self.route(state, agent, target, kind, &call, "the sandbox").await? {
            Route::Direct(tunnel) => tunnel,
            Route::Detour(detour) => {
                let opened =
                    detour.exec(v1::ExecStart { r#ref, task: Some(task) }, &self.inner.tasks, broken);
                self.unless_stopped(opened).await.map_err(|_| broken(SHUTTING_DOWN))??
            }
        };
        match self.unless_stopped(self.within_start(tunnel.up.recv(), Some(sandbox))).await {
            Ok(Ok(Some(Ok(first)))) => Ok(Attached { first, tunnel }),
            Ok(Ok(Some(Err(failure)))) => Err(failed(session::explained(failure), Reason::ExecBroken)),
            Ok(Ok(None)) => Err(broken("the agent closed the tunnel")),
            Ok(Err(_)) => Err(broken("the agent did not start the command in time")),
            Err(_) => Err(broken(SHUTTING_DOWN)),
        }
    }

    /// Waits for a task's first message. The wait goes on during a commit, for which the agent freezes the sandbox.
    async fn within_start<T>(
        &self,
        first: impl Future<Output = T>,
        sandbox: Option<&Sandbox>,
    ) -> Result<T, Elapsed> {
        let mut first = pin!(first);
        let replica = self.parts().raft.replica();
        let is_copied =
            || sandbox.is_some_and(|sandbox| replica.look(|view| is_committing(&view.state, sandbox)));
        loop {
            match timeout(START_TIMEOUT, &mut first).await {
                Err(_) if is_copied() => {}
                result => return result,
            }
        }
    }
}

/// Whether a task runs inside the sandbox. The agent serves the others itself.
fn enters(task: &Task) -> bool {
    !matches!(
        task,
        Task::Stats(_) | Task::BuildLog(_) | Task::EgressLog(_) | Task::Commit(_) | Task::CommitLayer(_)
    )
}

fn check_entry(call: &Call, state: &State, sandbox: &Sandbox) -> Result<(), Status> {
    let allowed = call.actor.principal().map_or(Ok(()), |principal| state.may_enter(principal, sandbox));
    allowed.and_then(|()| check_not_warm(sandbox)).map_err(rejected)
}

/// The agent that can read the files of a container that does not run.
fn agent_of_layer<'a>(state: &State, sandbox: &'a Sandbox) -> Option<&'a AgentId> {
    let agent = sandbox.readable_layer()?.agent;
    (sandbox.status.held.is_empty() && state.can_keep_layer(sandbox)).then_some(agent)
}

/// The agent of a running sandbox. A task that does not enter the sandbox also works while it is suspended.
fn agent_of_running(sandbox: &Sandbox, enters: bool) -> Result<&AgentId, Status> {
    let phase = sandbox.status.phase;
    if phase == Phase::Running
        && let Some(agent) = &sandbox.status.agent
        && !(enters && sandbox.status.is_suspended())
    {
        return Ok(agent);
    }
    let name = sandbox.status.phase_name();
    if phase == Phase::Lost
        && let Some(agent) = sandbox.holder()
    {
        let text = format!(
            "sandbox {} is unreachable, because agent {agent} is lost; it may still be running",
            sandbox.spec.name
        );
        let problem = Problem::new(Reason::AgentLost, text);
        return Err(problem.with("agent_id", agent).with("phase", &name).status());
    }
    let advice = match phase {
        _ if sandbox.status.is_saved() => "resume it first (`sandkeeper resume`)",
        Phase::Running => "resume it first (`sandkeeper resume`)",
        Phase::Pending | Phase::Allocated => "wait until it runs (`sandkeeper wait`)",
        Phase::Stopping | Phase::Stopped => "start it first (`sandkeeper start`)",
        Phase::Failed
            if sandbox.spec.template.kept_files.is_some() || sandbox.spec.template.layer.is_some() =>
        {
            "`sandkeeper explain` shows why; `sandkeeper start` restarts it with its kept files"
        }
        Phase::Failed if sandbox.readable_layer().is_some() => {
            "`sandkeeper explain` shows why, and how to restart it with or without its files"
        }
        Phase::Failed if sandbox.spec.template.volumes.is_some() => {
            "`sandkeeper explain` shows why; `sandkeeper start` restarts it with the files on its volumes"
        }
        Phase::Failed => "`sandkeeper explain` shows why; `sandkeeper reset` restarts it without its files",
        Phase::Terminating | Phase::Lost => "`sandkeeper explain` shows why",
    };
    let text = format!(
        "sandbox {} is {name}, but this call requires a RUNNING sandbox: {advice}",
        sandbox.spec.name
    );
    Err(Problem::new(Reason::NotRunning, text).with("phase", &name).status())
}
