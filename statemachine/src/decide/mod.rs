//! Turns commands into events or a rejection. Only the leader decides; replicas only apply.
//!
//! There is one directory per subject. A decision validates before it adds its first event, or else runs in
//! [`Draft::attempt`], so a rejection leaves the draft unchanged.

mod access;
mod agent;
mod catalog;
mod cluster;
pub(crate) mod create;
mod explain;
mod housekeeping;
mod jobs;
mod sandbox;
mod scheduling;
mod templates;
mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::sandbox::stop::Queueing;
use crate::access::actor::Actor;
use crate::access::{AccessCommand, PeopleCommand, SshCommand, Token};
use crate::command::{Command, Request, SandboxRef, StartMode, StreamPosition};
use crate::context::DecisionContext;
use crate::context::unknown::UnknownSandbox;
use crate::draft::{Cause, Draft};
use crate::event::{Event, EventKind, RequestMemory, RequestRef};
use crate::limits::{MAX_ACTOR_BYTES, MAX_DURATION_NANOS, MAX_REQUESTS, RESERVED_REQUESTS, bounded};
use crate::rejection::Rejection;
use crate::state::{
    Agent, BatchSandbox, NamedTemplate, PoolStatus, RequestKey, RequestResult, Sandbox, State, Volume,
    VolumeSnapshot,
};
use crate::values::ids::{
    AgentId, Label, MAX_REQUEST_ID_BYTES, RequestId, Revision, SandboxId, SandboxName, Timestamp,
};
use crate::volume::VolumeEvent;

pub use agent::adopt::Adoption;
pub use cluster::check_cluster_version;
pub use create::fork::check_forkable;
pub use explain::{AgentExplained, Explanation};
pub use sandbox::life::check_not_warm;

/// The response to an accepted command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A sandbox, as the command left it.
    Sandbox {
        /// Its record.
        sandbox: Box<Sandbox>,
        /// The revision of the command's first event.
        revision: Revision,
        /// The request was already known, and this repeats the original response.
        duplicate: bool,
    },
    /// A sandbox that is no longer in the state.
    Gone {
        /// Its id.
        id: SandboxId,
        /// Its name.
        name: SandboxName,
        /// Its create timestamp.
        created: Timestamp,
        /// The revision of the command's first event.
        revision: Revision,
        /// The request was already known, and this repeats the original response.
        duplicate: bool,
    },
    /// An agent, as the command left it. For a removal, this means that the agent held more than one entry can release:
    /// repeat the command to continue.
    Agent(Box<Agent>),
    /// An agent was removed.
    AgentRemoved {
        /// The number of allocations that this command's last step released.
        released: u64,
    },
    /// The command succeeded, or had nothing to do.
    Done,
    /// The sandboxes that agents run but the state lacks.
    Unknown {
        /// By agent and id.
        sandboxes: Vec<UnknownSandbox>,
        /// The list is truncated.
        more: bool,
        /// The number of selected agents that have not sent an inventory yet.
        unheard: usize,
    },
    /// The adoption result for each sandbox.
    Adopted(Vec<Adoption>),
    /// All sandboxes of a batch. Their records are in the state at revision `at`; a missing one has been removed.
    Batch {
        /// In the order of the request.
        sandboxes: Arc<[BatchSandbox]>,
        /// The revision of the command's first event.
        revision: Revision,
        /// The revision of the state after the command.
        at: Revision,
        /// The request was already known, and this repeats the original response.
        duplicate: bool,
    },
    /// A stream is open.
    Stream(StreamPosition),
    /// Why a sandbox is in its current phase.
    Explained(Box<Explanation>),
    /// A volume, as the command left it. A repeated request gets [`Outcome::Done`] if the volume is gone by now.
    Volume(Box<Volume>),
    /// A volume snapshot, as the command left it.
    VolumeSnapshot {
        /// Its record.
        snapshot: Box<VolumeSnapshot>,
        /// Whether it existed before the command.
        existed: bool,
    },
    /// A token that was created.
    Token(Box<Token>),
    /// A join token was accepted.
    Joined {
        /// The enrolment time for the certificate. It is later than every revocation so far, and earlier than the next.
        enrolled: Timestamp,
    },
    /// The cluster is secured, and this command has revoked these tokens.
    TokensRevoked(Vec<Label>),
    /// A template, as the command left it. A repeated request gets [`Outcome::Done`] if the template is gone by now.
    Template {
        /// Its record.
        template: Box<NamedTemplate>,
        /// The status of its warm pool.
        pool: Box<PoolStatus>,
    },
}

/// Decides a single command on a state. [`Draft::decide`] batches many.
///
/// # Errors
/// See [`Rejection`].
pub fn decide(
    state: &State,
    request: &Request,
    now: Timestamp,
    context: &mut dyn DecisionContext,
) -> Result<(Vec<Event>, Outcome), Rejection> {
    let mut draft = Draft::new(state.clone(), now);
    let outcome = draft.decide(request, context)?;
    Ok((draft.events().to_vec(), outcome))
}

impl Draft {
    /// Decides one more command. A rejection leaves the draft unchanged.
    ///
    /// # Errors
    /// See [`Rejection`].
    pub fn decide(
        &mut self,
        request: &Request,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let before = self.len();
        let revision = self.state().revision();
        let outcome = self.decide_request(request, context);
        debug_assert!(outcome.is_ok() || self.len() == before, "a refusal must not leave events behind");
        // Quota and capacity that the command has freed go to waiting sandboxes in the same entry.
        let admitted = self.admit_to_freed_quota(before);
        if !self.state().nobody_waits() {
            let freed = freed_agents(&self.events()[before..]);
            self.allocate_freed(&freed, revision, context);
            self.allocate_admitted(&admitted, context);
        }
        outcome
    }

    /// Decides a command only if it adds no events, because it is rejected or already done. Otherwise returns `None`
    /// and leaves the draft unchanged.
    pub fn decide_without_events(
        &mut self,
        request: &Request,
        context: &mut dyn DecisionContext,
    ) -> Option<Result<Outcome, Rejection>> {
        let before = self.len();
        let decided = self.attempt(|draft| {
            let decision = draft.decide(request, context);
            if draft.len() == before { Ok(decision) } else { Err(()) }
        });
        decided.ok()
    }

    /// Authorizes a request, returns the original response to a retry, and otherwise decides the command.
    fn decide_request(
        &mut self,
        request: &Request,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        check_cluster_version(request, self.state().cluster_version())?;
        self.authorize(request)?;
        self.set_caller(request.actor.principal());
        let mut cause = Cause { actor: bounded_actor(&request.actor), request: None };
        let caller_id = request.id.as_ref().filter(|_| records_request_id(&request.command));
        if let Some(caller) = caller_id {
            if !(0..=MAX_DURATION_NANOS).contains(&caller.retention) {
                return Err(Rejection::invalid("request_retention", "must be between 0 and ten years"));
            }
            if matches!(&caller.id, RequestId::Text(text) if text.len() > MAX_REQUEST_ID_BYTES) {
                let rule = format!("must have at most {MAX_REQUEST_ID_BYTES} characters");
                return Err(Rejection::invalid("request_id", rule));
            }
            let digest = request.command.digest();
            let namespace = request.command.namespace();
            let key = RequestKey { namespace: namespace.clone(), id: caller.id.clone() };
            let mut acknowledged_below = 0;
            let original = if let Command::CreateInStream { position, .. } = &request.command {
                acknowledged_below = position.acknowledged_below;
                self.replay_in_stream(&key, *position, digest)?
            } else {
                self.replay_request(&key, digest)?
            };
            if let Some(original) = original {
                if !self.reaches_outcome(&original) {
                    return Err(Rejection::RequestIdReused(key.id));
                }
                return Ok(original);
            }
            let retention = caller.retention;
            let has_space = request_table_has_space(&request.command, self.state());
            if !has_space && !is_idempotent(&request.command) {
                return Err(Rejection::TooManyRequests);
            }
            // While the table is full, an idempotent command proceeds without being recorded.
            let memory = RequestMemory { namespace, digest, retention, acknowledged_below };
            let memory = has_space.then_some(memory);
            cause.request = Some(RequestRef { id: caller.id.clone(), memory });
        }
        self.check_image_references(&request.command)?;
        self.check_shares(&request.command, caller_id.is_some() && !is_idempotent(&request.command))?;
        self.within_quota(&request.command, |draft| draft.dispatch(&mut cause, &request.command, context))
    }

    fn dispatch(
        &mut self,
        cause: &mut Cause,
        command: &Command,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        match command {
            Command::CreateCluster { cluster_id, cluster_version } => {
                self.create_cluster(cause, *cluster_id, *cluster_version);
                Ok(Outcome::Done)
            }
            Command::CreateSandbox(create) => self.create_sandbox(cause, create, context),
            Command::UpdateSandbox { target, update } => self.update_sandbox(cause, target, update, context),
            Command::ResetSandbox(target) => self.reset_sandbox(cause, target, context),
            Command::TerminateSandbox { target, grace } => self.terminate_sandbox(cause, target, *grace),
            Command::RegisterAgent(spec) => self.register_agent(cause, spec),
            Command::LoseAgent { agent, incarnation } => Ok(self.lose_agent(cause, agent, *incarnation)),
            Command::ReportPressure { agent, incarnation, pressure } => {
                Ok(self.handle_pressure(cause, agent, *incarnation, *pressure))
            }
            Command::CordonAgent { agent, reason } => self.cordon_agent(cause, agent, reason),
            Command::DrainAgent { agent, reason, deadline, terminate } => {
                self.drain_agent(cause, agent, reason, *deadline, *terminate)
            }
            Command::Depart { agent, step } => self.depart(cause, agent, *step),
            Command::Backup(change) => self.change_backups(cause, change),
            Command::CorrectTime { offset } => Ok(self.correct_time(cause, *offset)),
            Command::UncordonAgent(agent) => self.uncordon_agent(cause, agent),
            Command::RecoverAgent(agent) => self.recover_agent(cause, agent),
            Command::RemoveAgent { agent, fenced } => self.remove_agent(cause, agent, *fenced, false),
            Command::RemoveAgentDiscardingVolumes { agent, fenced } => {
                self.remove_agent(cause, agent, *fenced, true)
            }
            Command::TerminateWithoutVolumes { target, grace } => {
                self.terminate_without_volumes(cause, target, *grace)
            }
            Command::StopSandbox { target, grace } => self.stop_sandbox(cause, target, *grace),
            Command::StopKeepingFiles { target, grace } => self.stop_keeping_files(cause, target, *grace),
            Command::KeepFiles { target, image } => self.keep_files(cause, target, image),
            Command::StartSandbox { target, mode: Some(StartMode::Resume), wait, queue } => {
                self.resume_sandbox(cause, target, Queueing::new(*wait, *queue), context)
            }
            Command::StartSandbox { target, mode, wait, queue } => self.start_sandbox(
                cause,
                target,
                *mode == Some(StartMode::Cold),
                Queueing::new(*wait, *queue),
                context,
            ),
            Command::ForkSandbox { target, fork } => self.fork_sandbox(cause, target, fork, context),
            Command::Volume(command) => self.decide_volume(cause, command, context),
            Command::RecoverSandbox { sandbox_id, generation } => {
                Ok(self.recover_sandbox(cause, sandbox_id, *generation, context))
            }
            Command::MoveUnsent { agent, allocations } => {
                Ok(self.move_unsent(cause, agent, allocations, context))
            }
            Command::Report(report) => Ok(self.handle_report(cause, report, context)),
            Command::Housekeeping => Ok(self.run_housekeeping(context)),
            Command::RestoreCluster { cluster_id } => self.restore_cluster(cause, *cluster_id),
            Command::ConfirmRestore => self.confirm_restore(cause),
            Command::RehomeAgents { from } => self.rehome_agents(cause, *from),
            Command::ListUnknown { agent } => self.list_unknown(agent.as_ref(), context),
            Command::AdoptSandboxes { agent, namespace, ids } => {
                self.adopt_sandboxes(cause, agent, namespace, ids, context)
            }
            Command::CreateSandboxes(creates) => self.create_batch(cause, creates, context),
            Command::OpenStream { stream, resume, acknowledged_below, retention } => {
                self.open_stream(cause, stream, *resume, *acknowledged_below, *retention)
            }
            Command::KeepStream { stream, position, retention } => {
                self.keep_stream(cause, stream, *position, *retention)
            }
            Command::CreateInStream { create, .. } => self.create_in_stream(cause, create, context),
            Command::UpgradeCluster { version } => Ok(self.upgrade_cluster(cause, *version)),
            Command::ExplainSandbox(sandbox) => self.explain_sandbox(sandbox, context),
            Command::Access(command) => self.decide_access(cause, command, context),
            Command::SuspendSandbox(target) => self.suspend_sandbox(cause, target),
            Command::ResumeSandbox(target) => self.resume_sandbox(cause, target, Queueing::Never, context),
            Command::Template(command) => self.decide_template(cause, command, context),
            Command::Job(command) => self.decide_job(cause, command, context),
            Command::Catalog(command) => self.decide_catalog(cause, command, context),
        }
    }

    /// The original response, if this request is a duplicate.
    fn replay_request(&self, key: &RequestKey, digest: [u8; 16]) -> Result<Option<Outcome>, Rejection> {
        let Some(record) = self.state().requests.get(key) else { return Ok(None) };
        // An operator may have used this namespace's request id for a sandbox of another one.
        let is_foreign = matches!(&record.result, RequestResult::Sandbox { name, .. } if !self.caller_sees(&name.namespace));
        if record.digest != digest || is_foreign {
            return Err(Rejection::RequestIdReused(key.id.clone()));
        }
        self.replay_result(&record.result).map(Some)
    }

    /// Converts a recorded result into the response to a retry.
    fn replay_result(&self, result: &RequestResult) -> Result<Outcome, Rejection> {
        match result {
            RequestResult::Sandbox { id, name, created, revision } => {
                Ok(self.outcome_by_id(id, name, *created, *revision, true))
            }
            RequestResult::RolledBack { reason } => Err(Rejection::RolledBack { reason: reason.clone() }),
            RequestResult::Agent(id) => self.agent_outcome(id),
            RequestResult::Volume(id) => Ok(self.volume_outcome(id)),
            RequestResult::AgentRemoved { released, .. } => Ok(Outcome::AgentRemoved { released: *released }),
            RequestResult::Done => Ok(Outcome::Done),
            RequestResult::Template(name) => Ok(self.template_outcome(name)),
            RequestResult::Batch(batch) => {
                let sandboxes = Arc::clone(&batch.sandboxes);
                let revision = batch.revision;
                Ok(Outcome::Batch { sandboxes, revision, at: self.state().revision(), duplicate: true })
            }
        }
    }

    /// The sandbox's current record, or the fact that it is gone.
    fn outcome_by_id(
        &self,
        id: &SandboxId,
        name: &SandboxName,
        created: Timestamp,
        revision: Revision,
        duplicate: bool,
    ) -> Outcome {
        match self.state().sandbox(id) {
            Some(sandbox) => Outcome::Sandbox { sandbox: Box::new(sandbox.clone()), revision, duplicate },
            None => Outcome::Gone { id: id.clone(), name: name.clone(), created, revision, duplicate },
        }
    }

    fn sandbox_outcome(&self, sandbox: &Sandbox, revision: Revision) -> Outcome {
        self.outcome_by_id(&sandbox.id, &sandbox.spec.name, sandbox.created, revision, false)
    }
}

/// Whether the command's request id is recorded. Commands from agents and the leader, and operators' cluster-wide
/// commands, are idempotent without it.
fn records_request_id(command: &Command) -> bool {
    match command {
        Command::CreateSandbox(_)
        | Command::CreateSandboxes(_)
        | Command::CreateInStream { .. }
        | Command::UpdateSandbox { .. }
        | Command::ResetSandbox(_)
        | Command::TerminateSandbox { .. }
        | Command::CordonAgent { .. }
        | Command::UncordonAgent(_)
        | Command::RecoverAgent(_)
        | Command::DrainAgent { .. }
        | Command::StopSandbox { .. }
        | Command::StopKeepingFiles { .. }
        | Command::TerminateWithoutVolumes { .. }
        | Command::StartSandbox { .. }
        | Command::ForkSandbox { .. }
        | Command::RemoveAgentDiscardingVolumes { .. }
        | Command::SuspendSandbox(_)
        | Command::ResumeSandbox(_)
        | Command::Template(_)
        | Command::RemoveAgent { .. } => true,
        Command::Volume(command) => command.remembered_in().is_some(),
        Command::Job(command) => command.namespace().is_some(),
        Command::Catalog(command) => command.action.is_remembered(),
        Command::Access(command) => {
            command.namespace().is_some()
                || matches!(
                    **command,
                    AccessCommand::RevokeToken(_)
                        | AccessCommand::Ssh(SshCommand::Remove { .. })
                        | AccessCommand::People(PeopleCommand::DeleteIssuer(_))
                )
        }
        Command::CreateCluster { .. }
        | Command::RegisterAgent(_)
        | Command::LoseAgent { .. }
        | Command::ReportPressure { .. }
        | Command::Depart { .. }
        | Command::Backup(_)
        | Command::RecoverSandbox { .. }
        | Command::MoveUnsent { .. }
        | Command::CorrectTime { .. }
        | Command::Report(_)
        | Command::Housekeeping
        | Command::RestoreCluster { .. }
        | Command::ConfirmRestore
        | Command::RehomeAgents { .. }
        | Command::ListUnknown { .. }
        | Command::ExplainSandbox(_)
        | Command::UpgradeCluster { .. }
        | Command::AdoptSandboxes { .. }
        | Command::OpenStream { .. }
        | Command::KeepFiles { .. }
        | Command::KeepStream { .. } => false,
    }
}

/// Whether a repeat changes nothing however late it arrives, so that the request need not be recorded. A command that
/// frees table space must not be blocked by a full table.
fn is_idempotent(command: &Command) -> bool {
    match command {
        Command::TerminateSandbox { target, .. } | Command::TerminateWithoutVolumes { target, .. } => {
            matches!(target.sandbox, SandboxRef::Id { .. })
        }
        Command::CordonAgent { .. } | Command::RemoveAgent { fenced: false, .. } => true,
        // A user's requests count towards the share of its namespace.
        Command::Access(command) => command.namespace().is_none(),
        _ => false,
    }
}

/// Whether the request table has space for one more request.
fn request_table_has_space(command: &Command, state: &State) -> bool {
    let (used, limit) = state.request_table_usage();
    let (sandboxes, reserve) = match command {
        Command::CreateSandbox(_) | Command::CreateInStream { .. } | Command::ForkSandbox { .. } => (1, 0),
        Command::Job(_) | Command::Catalog(_) if command.is_new_work() => (1, 0),
        Command::CreateSandboxes(creates) => (creates.len(), 0),
        _ => (1, limit / (MAX_REQUESTS / RESERVED_REQUESTS)),
    };
    used + state.request_cost(sandboxes) <= limit + reserve
}

fn bounded_actor(actor: &Actor) -> Actor {
    match actor {
        Actor::Client(name) if name.len() > MAX_ACTOR_BYTES => {
            Actor::Client(bounded(name.to_string(), MAX_ACTOR_BYTES).into())
        }
        Actor::Principal(principal) => {
            Actor::Authenticated(bounded(principal.to_string(), MAX_ACTOR_BYTES).into())
        }
        other => other.clone(),
    }
}

/// The agents on which these events may have freed capacity for waiting sandboxes.
fn freed_agents(events: &[Event]) -> BTreeSet<AgentId> {
    let frees = |event: &&Event| match &event.kind {
        EventKind::AgentRegistered(_)
        | EventKind::AgentReturned
        | EventKind::AgentUncordoned
        | EventKind::AgentPressureChanged(None)
        | EventKind::SandboxSaved { .. }
        | EventKind::AllocationReleased { .. } => true,
        EventKind::SandboxFailed { released, .. } | EventKind::SandboxRemoved { released } => {
            released.is_some()
        }
        EventKind::Volume(event) => {
            matches!(
                **event,
                VolumeEvent::Unpinned
                    | VolumeEvent::PinBroken { .. }
                    | VolumeEvent::Emptied
                    | VolumeEvent::Deleted
            )
        }
        _ => false,
    };
    events.iter().filter(frees).filter_map(|event| event.header.subject.agent.clone()).collect()
}
