//! Forks. A virtual machine is saved first, so that its fork gets its memory.

use std::time::Duration;

use sandkeeper_statemachine::{Command, Outcome, Phase, Request, Sandbox, SandboxRef, Suspension, Target};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::status::{Problem, fault};
use crate::replica::View;

/// How often a wait looks at the source's volumes. An event about the source itself wakes it at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Api {
    pub(super) async fn fork(
        &self,
        request: Request,
        from_last_checkpoint: bool,
        call: Call,
    ) -> Result<Outcome, Status> {
        let source = match &request.command {
            Command::ForkSandbox { target, .. } if !from_last_checkpoint => {
                let state = self.read(None, call.deadline).await?.state;
                call.scope().find(&state, &target.sandbox).ok().filter(|source| has_memory(source)).cloned()
            }
            _ => None,
        };
        let Some(source) = source else {
            return self.submit_copy(request, from_last_checkpoint, &call).await;
        };
        if self.try_copy(&request, &call).await?.is_none() {
            return self.submit(request, call.deadline).await;
        }
        // The source must be resumed even if the caller disconnects. The call's deadline ends the task.
        let api = self.clone();
        let forking = tokio::spawn(async move { api.fork_with_memory(request, &source, call).await });
        forking.await.map_err(|_| fault("a fork was interrupted"))?
    }

    async fn fork_with_memory(
        &self,
        request: Request,
        source: &Sandbox,
        mut call: Call,
    ) -> Result<Outcome, Status> {
        let sandbox = SandboxRef::Id { namespace: source.spec.name.namespace.clone(), id: source.id.clone() };
        let target = Target { sandbox, expected_revision: None };
        let runs = matches!(source.status.suspension, None | Some(Suspension::Resuming));
        let forked = async {
            let mut revision = source.status.revision;
            if runs
                && let Outcome::Sandbox { sandbox, .. } =
                    self.order(Command::SuspendSandbox(target.clone()), &call).await?
            {
                revision = sandbox.status.revision;
            }
            self.unless_cut_off(self.until_saved(source, revision, call.deadline)).await??;
            self.submit(request, call.deadline).await
        };
        let forked = forked.await;
        if runs {
            call.deadline = Instant::now() + DEFAULT_DEADLINE;
            if let Err(status) = self.resume_or_queue(target, &call).await {
                tracing::warn!(id = %source.id, error = status.message(), "cannot resume the source of a fork");
            }
        }
        forked
    }

    /// Resumes a sandbox that is still suspended. A saved one waits for capacity if there is none.
    async fn resume_or_queue(&self, target: Target, call: &Call) -> Result<Outcome, Status> {
        match self.order(Command::ResumeSandbox(target.clone()), call).await {
            Err(status) if status.code() == Code::ResourceExhausted => {
                self.order(Command::StartSandbox { target, cold: None, wait: true }, call).await
            }
            resumed => resumed,
        }
    }

    /// Waits until the memory and the disks of a sandbox that was suspended by `revision` are in the store.
    async fn until_saved(&self, source: &Sandbox, revision: u64, deadline: Instant) -> Result<(), Status> {
        let (parts, name) = (self.parts(), &source.spec.name);
        let is_saved = |view: &View| match view.state.sandbox(&source.id) {
            _ if view.revision() < revision => None,
            Some(now) if view.state.is_saved_in_store(now) => Some(true),
            Some(now) if now.is_saving() || now.status.is_saved() => None,
            _ => Some(false),
        };
        let (code, why) = loop {
            let until = deadline.min(Instant::now() + CHECK_INTERVAL);
            match parts.waiters.until(&source.id, parts.raft.replica(), until, is_saved).await {
                Some((_, true)) => return Ok(()),
                Some((_, false)) => {
                    break (
                        Code::FailedPrecondition,
                        "the save has failed, or it was resumed or ended meanwhile; see `sandkeeper history`",
                    );
                }
                None if Instant::now() >= deadline => {
                    break (Code::DeadlineExceeded, "the deadline has passed; try again with a longer one");
                }
                None => {}
            }
        };
        Err(Problem::new(code, "NOT_SAVED", format!("the memory of {name} is not saved for the fork: {why}"))
            .status())
    }
}

fn has_memory(sandbox: &Sandbox) -> bool {
    sandbox.spec.template.machine_mount().is_some()
        && (sandbox.status.phase == Phase::Running || sandbox.status.is_saved())
}
