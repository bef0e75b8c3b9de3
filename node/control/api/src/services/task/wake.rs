//! Waits until a task's sandbox runs, and wakes it if it is idle or resumes automatically.
//!
//! Each resume or start names the revision at which the sandbox was seen idle. It therefore cannot undo a suspend or stop
//! by the owner, and of several concurrent calls only one changes the sandbox.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use sandkeeper_control_consensus::replica::View;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Actor, Phase, Rejection, Sandbox, SandboxRef, State, Suspension};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::failure::failure_of;
use crate::services::Api;
use crate::services::call::{Call, RESPONSE_MARGIN};
use crate::services::convert::sandbox::request as sandbox_request;
use crate::services::status::rejected;

/// How long after the start of a task an earlier idle report may still suspend its sandbox.
const LATE_SUSPEND: Duration = Duration::from_mins(1);
/// The length of one wait for a pause. The waits repeat for as long as the connection is open.
const PAUSE_WAIT: Duration = Duration::from_hours(1);
/// How long a wake stays queued after its caller may have gone. A caller that is still there queues again.
const MAX_QUEUE_TIME: Duration = Duration::from_mins(5);

/// A sandbox, and the state in which it was found.
pub(super) struct Located {
    pub state: State,
    pub sandbox: Sandbox,
}

impl Api {
    /// Finds a sandbox. If it is about to run, this waits for that until the deadline. A task that `enters` the sandbox
    /// wakes it.
    pub(super) async fn find_and_wake(
        &self,
        wanted: &SandboxRef,
        call: &Call,
        enters: bool,
    ) -> Result<Located, Status> {
        let mut state = self.read(None, call.deadline).await?.state;
        let mut sandbox = call.scope().find(&state, wanted).map_err(rejected)?.clone();
        let mut shortage = None;
        loop {
            let wakes =
                enters && !call.forwarded && sandbox.wakes_on_use() && !is_offboarded(&sandbox, &state);
            let is_resuming = enters && sandbox.status.suspension == Some(Suspension::Resuming);
            if !(wakes || is_resuming || matches!(sandbox.status.phase, Phase::Pending | Phase::Allocated)) {
                return Ok(Located { state, sandbox });
            }
            if let Some(principal) = call.actor.principal().filter(|_| wakes) {
                state.may_enter(principal, &sandbox).map_err(rejected)?;
            }
            // Holding a state forces copy-on-write.
            drop(state);
            if wakes {
                shortage = self.wake(&sandbox, &call.actor, call.deadline).await?;
            }
            let changed =
                self.unless_cut_off(self.wait_for_change(&sandbox, call.deadline - RESPONSE_MARGIN)).await?;
            state = self.parts().raft.replica().state();
            let gone = || rejected(Rejection::SandboxNotFound(sandbox.spec.name.to_string()));
            sandbox = state.sandbox(&sandbox.id).ok_or_else(gone)?.clone();
            if !changed {
                let shortage = shortage.filter(|_| sandbox.status.phase == Phase::Pending);
                return shortage.map_or(Ok(Located { state, sandbox }), Err);
            }
        }
    }

    /// Whether the agent refused a task because the sandbox fell asleep after it was found running, or is still waking.
    pub(super) fn was_asleep(&self, sandbox: &Sandbox, refusal: &Status) -> bool {
        let is_asleep = |now: &Sandbox| {
            now.wakes_on_use()
                || matches!(now.status.phase, Phase::Pending | Phase::Allocated | Phase::Running)
        };
        (sandbox.idle_policy().is_some() || resumes_automatically(sandbox))
            && failure_of(refusal).kind() == v1::TunnelFailureKind::NotRunning
            && self.parts().raft.replica().look(|view| {
                view.state
                    .sandbox(&sandbox.id)
                    .is_some_and(|now| is_asleep(now) && !is_offboarded(now, &view.state))
            })
    }

    /// Resumes the sandbox if it is suspended under a task that has just started. The task may have arrived between the
    /// agent's idle report and the freeze, and would then hang.
    pub(super) fn undo_late_suspend<T: 'static>(
        &self,
        outputs: BoxStream<'static, T>,
        sandbox: &Sandbox,
        call: &Call,
    ) -> BoxStream<'static, T> {
        if sandbox.idle_policy().is_none() {
            return outputs;
        }
        let api = self.clone();
        let actor = call.actor.clone();
        let mut sandbox = sandbox.clone();
        let deadline = Instant::now() + LATE_SUSPEND;
        let watch = async move {
            while api.wait_for_change(&sandbox, deadline).await
                && let Some(now) =
                    api.parts().raft.replica().look(|view| view.state.sandbox(&sandbox.id).cloned())
            {
                sandbox = now;
                if sandbox.status.is_suspended()
                    && sandbox.status.idle_timed_out()
                    && let Err(status) = api.wake(&sandbox, &actor, deadline).await
                {
                    tracing::debug!(id = %sandbox.id, %status, "cannot resume a sandbox that is in use");
                }
            }
            drop(sandbox);
            std::future::pending::<()>().await;
        };
        outputs.take_until(watch).boxed()
    }

    /// Returns when the sandbox is paused, if a new connection would resume it. Its connections to ports must end then,
    /// because a client that reused one would wait forever.
    pub(super) fn until_paused(&self, sandbox: &Sandbox) -> BoxFuture<'static, ()> {
        if !resumes_automatically(sandbox) {
            return Box::pin(std::future::pending());
        }
        let api = self.clone();
        let id = sandbox.id.clone();
        Box::pin(async move {
            let check =
                |view: &View| view.state.sandbox(&id).is_some_and(|now| now.status.is_paused()).then_some(());
            let waiters = &api.parts().waiters;
            let replica = api.parts().raft.replica();
            while waiters.until(&id, replica, Instant::now() + PAUSE_WAIT, check).await.is_none() {}
        })
    }

    /// Resumes or starts a sandbox, unless it has changed. Without capacity or quota, it is queued until the deadline, and
    /// this returns what it lacks.
    pub(super) async fn wake(
        &self,
        sandbox: &Sandbox,
        actor: &Actor,
        deadline: Instant,
    ) -> Result<Option<Status>, Status> {
        // A queue timeout would also undo a start that only waits for its checkpoints.
        match self.resume_or_start(sandbox, actor, None, deadline).await {
            Err(shortage) if shortage.code() == Code::ResourceExhausted => {
                let timeout = deadline.saturating_duration_since(Instant::now()).min(MAX_QUEUE_TIME);
                match self.resume_or_start(sandbox, actor, timeout.try_into().ok(), deadline).await {
                    Ok(()) => Ok(Some(shortage)),
                    Err(_) => Err(shortage),
                }
            }
            started => started.map(|()| None),
        }
    }

    async fn resume_or_start(
        &self,
        sandbox: &Sandbox,
        actor: &Actor,
        queue_timeout: Option<prost_types::Duration>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let namespace = sandbox.spec.name.namespace.to_string();
        let sandbox_id = sandbox.id.to_string();
        let r#ref = Some(v1::SandboxRef { namespace, sandbox_id, ..Default::default() });
        let expected_revision = sandbox.status.revision;
        let retention = &self.parts().retention;
        let request = if sandbox.status.is_suspended() || sandbox.status.is_saved() {
            let resume =
                v1::ResumeSandboxRequest { r#ref, expected_revision, queue_timeout, ..Default::default() };
            sandbox_request::resume(&resume, actor.clone(), retention)
        } else {
            let start =
                v1::StartSandboxRequest { r#ref, expected_revision, queue_timeout, ..Default::default() };
            sandbox_request::start(&start, actor.clone(), retention)
        };
        match self.submit(request.map_err(rejected)?, deadline).await {
            // ABORTED means that the sandbox has changed since it was seen idle.
            Err(status) if status.code() != Code::Aborted => Err(status),
            _ => Ok(()),
        }
    }

    /// Waits until this node has a newer record of the sandbox, or none. Returns false at the deadline.
    async fn wait_for_change(&self, sandbox: &Sandbox, deadline: Instant) -> bool {
        let is_newer = |now: &Sandbox| now.status.revision != sandbox.status.revision;
        let check = |view: &View| view.state.sandbox(&sandbox.id).is_none_or(is_newer).then_some(());
        self.parts().waiters.until(&sandbox.id, self.parts().raft.replica(), deadline, check).await.is_some()
    }
}

/// The sandbox of an offboarded person never wakes by itself, because anybody may use its public ports.
fn is_offboarded(sandbox: &Sandbox, state: &State) -> bool {
    sandbox.owner().is_some_and(|owner| state.blocked_since(owner).is_some())
}

fn resumes_automatically(sandbox: &Sandbox) -> bool {
    sandbox.expiry_policy().is_some_and(|policy| policy.auto_resume)
}
