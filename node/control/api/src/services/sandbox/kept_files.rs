//! Commits a container whose files are to be kept, and records the image.

use std::time::Duration;

use sandkeeper_proto::Reason;
use sandkeeper_statemachine::ReadableLayer;
use sandkeeper_statemachine::{
    Actor, CauseKind, Command, Outcome, Phase, Rejection, Report, ReportedState, Request, Sandbox,
    SandboxRef, Target,
};
use sandkeeper_telemetry::trace::in_current_trace;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::expiry::Copied;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::catalog::commit::Committed;
use crate::services::status::{Problem, fault, rejected};

/// How long an agent gets to confirm the freeze. It gives up by itself after 10 s.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(15);
const FREEZE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Api {
    /// Completes a [`Command::StopKeepingFiles`]. A container that this has frozen continues if its commit fails.
    pub(super) async fn stop_keeping_files(&self, request: Request, call: Call) -> Result<Outcome, Status> {
        // The container must not stay frozen if the caller disconnects. The call's deadline ends the task.
        let api = self.clone();
        let stopping = tokio::spawn(in_current_trace(async move {
            let mut outcome = api.submit(request.clone(), call.deadline).await?;
            while let Outcome::Sandbox { sandbox, duplicate: false, .. } = &outcome
                && sandbox.status.phase == Phase::Running
            {
                let next =
                    api.unless_cut_off(Box::pin(api.continue_stop(sandbox, &request, &call))).await.flatten();
                if next.is_err() {
                    api.resume_source(sandbox.id.clone(), CauseKind::KeepingFiles, call.clone()).await;
                }
                outcome = next?;
            }
            Ok(outcome)
        }));
        stopping.await.map_err(|_| fault("a stop was interrupted"))?
    }

    /// Commits the container that `request` has frozen, and repeats the request.
    async fn continue_stop(
        &self,
        frozen: &Sandbox,
        request: &Request,
        call: &Call,
    ) -> Result<Outcome, Status> {
        if let Err(status) = self.keep_files(frozen, call).await {
            let current =
                self.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state.sandbox(&frozen.id).cloned();
            // Its name may belong to another sandbox by now.
            let now = current
                .filter(|now| now.status.phase != Phase::Terminating)
                .ok_or_else(|| rejected(Rejection::SandboxNotFound(frozen.spec.name.to_string())))?;
            if now.status.generation != frozen.status.generation {
                let text = format!("{} was restarted while its files were being copied", frozen.spec.name);
                return Err(rejected(Rejection::FailedPrecondition(text)));
            }
            if now.status.phase == Phase::Running && !now.status.is_suspended() {
                return Err(not_stopped(frozen, "it was resumed meanwhile"));
            }
            // After any other change, such as new labels or a concurrent stop, the decider says how to go on.
            if now.status.revision == frozen.status.revision || now.status.phase == Phase::Lost {
                return Err(not_stopped(frozen, status.message()));
            }
        }
        self.submit(request.clone(), call.deadline).await
    }

    /// Commits a container, and records the image unless the sandbox's record has changed meanwhile.
    pub(super) async fn keep_files(&self, sandbox: &Sandbox, call: &Call) -> Result<(), Status> {
        let revision = sandbox.status.revision;
        // Otherwise the agent would thaw it after the commit.
        let frozen_by = call.deadline.min(Instant::now() + FREEZE_TIMEOUT);
        while sandbox.status.is_suspended()
            && self.confirm_terms(&sandbox.id, revision, call.deadline).await.is_some()
        {
            if Instant::now() >= frozen_by {
                return Err(
                    Problem::new(Reason::ExecBroken, "the agent has not confirmed the freeze").status()
                );
            }
            sleep(FREEZE_CHECK_INTERVAL).await;
        }
        let commit = Box::pin(self.commit(sandbox, call));
        // The leader repeats a copy that fails, which would postpone the expiry for ever.
        let Copied { result: committed, revision } = if call.actor == Actor::Leader {
            Copied { result: commit.await, revision }
        } else {
            self.before_expiry(sandbox, call, commit).await
        };
        let image = match committed? {
            Committed::Lost(reason) if sandbox.has_uncopied_layer() => {
                return self.report_loss(sandbox, reason, call).await;
            }
            committed => committed.into_image(sandbox)?,
        };
        let by_id = SandboxRef::Id { namespace: sandbox.spec.name.namespace.clone(), id: sandbox.id.clone() };
        let target = Target { sandbox: by_id, expected_revision: Some(revision) };
        self.submit_idempotent(Command::KeepFiles { target, image }, call).await.map(drop)
    }

    /// Passes on that an agent no longer has a sandbox's layer.
    async fn report_loss(&self, sandbox: &Sandbox, reason: String, call: &Call) -> Result<(), Status> {
        let Some(ReadableLayer { agent, generation, .. }) = sandbox.readable_layer() else { return Ok(()) };
        let incarnation =
            self.parts().raft.replica().look(|view| Some(view.state.agent(agent)?.spec.incarnation));
        let Some(incarnation) = incarnation else { return Ok(()) };
        let state = ReportedState::LayerLost { reason };
        let report =
            Report { agent: agent.clone(), incarnation, sandbox_id: sandbox.id.clone(), generation, state };
        self.submit_idempotent(Command::Report(report), call).await.map(drop)
    }
}

/// Adds to the error of a commit where the files are. A client must not repeat it unasked, because every attempt freezes
/// the container.
fn not_stopped(sandbox: &Sandbox, why: &str) -> Status {
    let agent = sandbox.holder().map_or_default(ToString::to_string);
    let text =
        format!("{} is not stopped, and its files are still on agent {agent}: {why}", sandbox.spec.name);
    Problem::new(Reason::FilesNotKept, text).with("agent_id", &agent).status()
}
