//! Forks. A source with a machine volume is saved first, so that its fork gets its memory. A container without a disk is
//! committed as an image.

use std::time::Duration;

use sandkeeper_control_consensus::replica::View;
use sandkeeper_proto::Reason;
use sandkeeper_statemachine::{
    AgentStatus, CauseKind, Command, ForkMemory, Outcome, Phase, Request, RequestKey, Sandbox, SandboxId,
    SandboxRef, StartMode, State, Target,
};
use sandkeeper_telemetry::trace::in_current_trace;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::status::{Problem, fault};

/// How often a fork checks its source.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Api {
    pub(in crate::services) async fn fork(
        &self,
        request: Request,
        from_last_checkpoint: bool,
        call: Call,
    ) -> Result<Outcome, Status> {
        let mut state = self.read(None, call.deadline).await?.state;
        let source = match &request.command {
            // A later expiry would change the revision that the caller expects.
            Command::ForkSandbox { target, .. } if target.expected_revision.is_none() => {
                call.scope().find(&state, &target.sandbox).ok().cloned()
            }
            _ => None,
        };
        // A container that is stopping may still write to its layer.
        if let Some(source) = source.as_ref().filter(|source| is_leaving_layer(source)) {
            let has_left =
                |view: &View| (!view.state.sandbox(&source.id).is_some_and(is_leaving_layer)).then_some(());
            drop(state);
            self.parts()
                .waiters
                .until(&source.id, self.parts().raft.replica(), call.deadline, has_left)
                .await;
            state = self.read(None, call.deadline).await?.state;
        }
        let forking = Box::pin(self.copy_source(state, request, from_last_checkpoint, call.clone()));
        match source {
            Some(source) => self.before_expiry(&source, &call, forking).await.result,
            None => forking.await,
        }
    }

    async fn copy_source(
        &self,
        state: State,
        mut request: Request,
        from_last_checkpoint: bool,
        call: Call,
    ) -> Result<Outcome, Status> {
        let Command::ForkSandbox { target, fork } = &mut request.command else {
            return Err(fault("not a fork"));
        };
        let source = call.scope().find(&state, &target.sandbox).ok();
        let started =
            source.filter(|source| matches!(source.status.phase, Phase::Allocated | Phase::Running));
        // No checkpoint has the files on the machine volume of a running container.
        if from_last_checkpoint && started.is_some_and(|it| it.spec.template.options().saves_memory()) {
            fork.files_only = Some(());
        }
        let needs_commit = |source: &&Sandbox| {
            fork.copies_root(&source.spec.template) || (!from_last_checkpoint && state.needs_commit(source))
        };
        let at_rest = source.filter(|source| {
            let spec = &source.spec.template;
            let has_new_files = spec.layer.as_ref().is_none_or(|layer| !layer.is_copied)
                && source.readable_layer().is_some()
                && source.status.held.is_empty()
                && state.can_keep_layer(source);
            has_new_files && (!from_last_checkpoint || (fork.copies_root(spec) && spec.kept_files.is_none()))
        });
        let to_commit = started.filter(needs_commit).or(at_rest).cloned();
        let uploading =
            source.filter(|source| is_uploading_root(&state, source)).map(|source| source.id.clone());
        let wants_memory = !from_last_checkpoint && fork.files_only.is_none();
        let to_save = source
            .filter(|source| wants_memory && source.spec.template.machine_mount().is_some())
            .map(|source| source.id.clone());
        let key = request
            .id
            .as_ref()
            .map(|caller| RequestKey { namespace: request.command.namespace(), id: caller.id.clone() });
        // A request that was decided before gets its earlier result, so nothing is copied for it again.
        let is_retry = key.is_some_and(|key| state.remembered_result(&key).is_some());
        // Holding a state forces copy-on-write.
        drop(state);
        if let Some(source) = to_commit.filter(|_| !is_retry) {
            self.dry_run_copy(&request, &call).await?;
            let image = Box::pin(self.commit(&source, &call)).await?.into_image(&source)?;
            if let Command::ForkSandbox { fork, .. } = &mut request.command {
                fork.image = Some(image);
            }
        }
        if let Some(id) = uploading.filter(|_| !is_retry) {
            self.unless_cut_off(self.until_root_uploaded(&id, &call)).await??;
        }
        let Some(id) = to_save else {
            return self.submit_copy(request, from_last_checkpoint, &call).await;
        };
        let copy = Request { command: step(&request, ForkMemory::Copy), ..request.clone() };
        if is_retry {
            return self.submit(copy, call.deadline).await;
        }
        self.dry_run_copy(&request, &call).await?;
        // The source must be resumed even if the caller disconnects. The call's deadline ends the task.
        let api = self.clone();
        let forking = tokio::spawn(in_current_trace(async move {
            let forked = api.unless_cut_off(Box::pin(api.save_and_copy(copy, &id, &call))).await.flatten();
            if forked.is_err() {
                api.resume_source(id, CauseKind::Fork, call).await;
            }
            forked
        }));
        forking.await.map_err(|_| fault("a fork was interrupted"))?
    }

    /// Suspends the source, again if somebody resumes it, and forks it once its memory is in the store.
    async fn save_and_copy(&self, copy: Request, id: &SandboxId, call: &Call) -> Result<Outcome, Status> {
        let replica = self.parts().raft.replica();
        let revision = || replica.look(|view| view.state.sandbox(id).map(|source| source.status.revision));
        let memory = || replica.look(|view| memory_of(&view.state, id));
        while Instant::now() < call.deadline {
            match memory() {
                Memory::Running => {
                    self.submit_idempotent(step(&copy, ForkMemory::Save), call).await?;
                }
                Memory::Saving => {}
                Memory::StoredOrNone => {
                    let seen = revision();
                    // A source without memory may have volumes that are newer than their checkpoints.
                    let is_saved = replica.look(|view| {
                        view.state.sandbox(id).is_some_and(|source| view.state.saved_memory(source).is_some())
                    });
                    let forked = self.submit_copy(copy.clone(), is_saved, call).await;
                    // A failure is final unless the source has changed meanwhile. The read lets this node see that.
                    if forked.is_ok()
                        || self.read(None, call.deadline).await.is_err()
                        || (memory() == Memory::StoredOrNone && revision() == seen)
                    {
                        return forked;
                    }
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
        let text = "the deadline has passed before the source's memory was saved and uploaded; try again with a longer one";
        Err(Problem::new(Reason::CheckpointPending, text).status())
    }

    async fn until_root_uploaded(&self, id: &SandboxId, call: &Call) -> Result<(), Status> {
        let replica = self.parts().raft.replica();
        while replica
            .look(|view| view.state.sandbox(id).is_some_and(|source| is_uploading_root(&view.state, source)))
        {
            if Instant::now() >= call.deadline {
                let text = "the deadline has passed before the source's files were uploaded; try again with a longer one";
                return Err(Problem::new(Reason::CheckpointPending, text).status());
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Resumes the source of a copy that has failed, if it is still suspended for that.
    pub(super) async fn resume_source(&self, id: SandboxId, cause: CauseKind, mut call: Call) {
        let source = self.parts().raft.replica().look(|view| view.state.sandbox(&id).cloned());
        let Some(source) = source.filter(|source| source.status.cause().kind == cause) else { return };
        let sandbox = SandboxRef::Id { namespace: source.spec.name.namespace.clone(), id };
        let target = Target { sandbox, expected_revision: None };
        call.deadline = Instant::now() + DEFAULT_DEADLINE;
        let resume = Command::StartSandbox { target, mode: Some(StartMode::Resume), wait: true, queue: None };
        if let Err(status) = self.submit_idempotent(resume, &call).await {
            tracing::warn!(id = %source.id, error = status.message(), "cannot resume the source of a copy");
        }
    }
}

/// Where the memory of a fork's source is.
#[derive(PartialEq, Eq)]
enum Memory {
    /// In a running sandbox, which has to be suspended first.
    Running,
    /// On its way to the store.
    Saving,
    StoredOrNone,
}

fn memory_of(state: &State, id: &SandboxId) -> Memory {
    match state.sandbox(id).filter(|source| state.has_memory_outside_store(source)) {
        Some(source) if source.status.phase == Phase::Running && !source.is_saving() => Memory::Running,
        Some(_) => Memory::Saving,
        None => Memory::StoredOrNone,
    }
}

/// Whether a generation is ending whose layer is to be kept.
fn is_leaving_layer(source: &Sandbox) -> bool {
    matches!(source.status.phase, Phase::Stopping | Phase::Pending)
        && !source.status.held.is_empty()
        && source.spec.template.pinned_to().is_some()
}

/// Whether a live agent is uploading the root file system of a container that no longer runs.
fn is_uploading_root(state: &State, source: &Sandbox) -> bool {
    let agent = state.root_at_rest(source).and_then(|volume| state.agent(volume.pinned_to()?));
    state.volume_store().is_some()
        && state.has_root_outside_store(source)
        && agent.is_some_and(|agent| agent.status == AgentStatus::Ready)
}

/// One step of the fork in `request`.
fn step(request: &Request, memory: ForkMemory) -> Command {
    let mut command = request.command.clone();
    if let Command::ForkSandbox { fork, .. } = &mut command {
        fork.memory = Some(memory);
    }
    command
}
