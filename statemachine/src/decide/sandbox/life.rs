//! Resolves the target of a command, and updates, resets and terminates sandboxes.

use sandkeeper_vocabulary::labels::SSH_KEY;

use crate::command::{SandboxRef, Target};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::decide::sandbox::stop::{Queueing, check_not_terminating};
use crate::draft::{Cause, Draft};
use crate::event::{EnvChange, EventKind, SandboxUpdate};
use crate::fleet::capabilities::Capabilities;
use crate::limits::{check_grace, check_update};
use crate::placement::{Preference, any_fits_after, place};
use crate::rejection::Rejection;
use crate::spec::FailurePolicy;
use crate::spec::options::IdleAction;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{Agent, Phase, RootFiles, Sandbox};
use crate::status::cause::Reason;
use crate::values::text_map::Labels;

impl Draft {
    /// Resolves a command's target.
    pub(in crate::decide) fn target(&self, target: &Target) -> Result<Sandbox, Rejection> {
        let is_visible = |found: &&Sandbox| {
            self.caller_sees(&found.spec.name.namespace) && self.reach.includes(found.owner())
        };
        let found = match &target.sandbox {
            SandboxRef::Id { id, .. } => self
                .state()
                .sandbox(id)
                .filter(is_visible)
                .ok_or_else(|| Rejection::SandboxNotFound(id.to_string()))?,
            SandboxRef::Name(name) => self
                .state()
                .sandbox_named(name)
                .filter(is_visible)
                .ok_or_else(|| Rejection::SandboxNotFound(name.to_string()))?,
        };
        match target.expected_revision {
            Some(expected) if expected != found.status.revision => Err(Rejection::RevisionMoved {
                sandbox_id: found.id.clone(),
                expected,
                actual: found.status.revision,
            }),
            _ => Ok(found.clone()),
        }
    }

    /// The sandbox that a caller wants to change. A warm instance must stay as its template describes it.
    pub(in crate::decide) fn owned_target(&self, target: &Target) -> Result<Sandbox, Rejection> {
        let sandbox = self.target(target)?;
        check_not_warm(&sandbox).map(|()| sandbox)
    }

    pub(in crate::decide) fn update_sandbox(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        update: &SandboxUpdate,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        check_update(update).map_err(Rejection::Invalid)?;
        let sandbox = self.owned_target(target)?;
        check_not_terminating(&sandbox)?;
        let expire_time = self.updated_expiry(&sandbox, update)?;
        let resources = update.resources.map_or(Ok(None), |asked| self.new_size(&sandbox, asked, context))?;
        let reservation = resources.and_then(|limits| self.reservation_after_resize(&sandbox, limits));
        if update.failure_policy == Some(FailurePolicy::AutoRecreate)
            && sandbox.status.failure_policy == FailurePolicy::Manual
        {
            // The leader would start the next generation on the caller's behalf.
            self.require_grant_for_devices(&sandbox.spec.template)?;
        }
        let status = &sandbox.status;
        if let Some(principal) = &self.principal
            && (update.envs.is_some() || update.image.is_some())
        {
            // Variables such as LD_PRELOAD decide what runs.
            self.state().may_enter(principal, &sandbox)?;
        }
        let image = update.image.as_ref().map_or(Ok(None), |asked| self.new_image(&sandbox, asked))?;
        let labels = update.labels.as_ref().map(|new| with_ssh_key_label(new, &status.labels)).transpose()?;
        let keep_files = update.keep_files.filter(|()| !sandbox.spec.template.options().keeps_files());
        if keep_files.is_some() {
            self.check_always_keepable(&sandbox)?;
        }
        // From here on it is the update that the event records, with the caller's values resolved.
        let update = &SandboxUpdate {
            expire_time,
            ttl: None,
            resources,
            reservation,
            image,
            labels,
            keep_files,
            ..update.clone()
        };
        let old = &*sandbox.spec.template;
        if let Some(Some(policy)) = update.on_expiry {
            if old.is_one_off() {
                return Err(Rejection::invalid("options.on_expiry", "cannot be set for a job or a build"));
            }
            if policy.action == IdleAction::Suspend {
                self.require_freezer(&sandbox)?;
            }
        }
        let new_envs = update.envs.as_ref().map(|change| change.applied_to(old)).filter(|new| new != old);
        let new_egress =
            update.egress.as_ref().map_or(Ok(None), |change| self.changed_egress(&sandbox, change))?;
        let unchanged = new_envs.is_none()
            && new_egress.is_none()
            && resources.is_none()
            && update.image.is_none()
            && keep_files.is_none()
            && update.on_expiry.is_none_or(|policy| policy == old.options().on_expiry)
            && update.expire_time.is_none_or(|time| time == status.expire_time && !status.is_provisional())
            && update.labels.as_ref().is_none_or(|labels| *labels == status.labels)
            && update.failure_policy.is_none_or(|policy| policy == status.failure_policy)
            && update
                .recovery_timeout_seconds
                .is_none_or(|timeout| timeout == status.recovery_timeout_seconds);
        if unchanged {
            return Ok(self.sandbox_outcome(&sandbox, status.revision));
        }
        let growth = record_growth(&sandbox, update, new_envs.as_ref(), new_egress.as_ref());
        if growth > 0 {
            self.check_kept_bytes(growth)?;
        }
        let changes_envs = new_envs.is_some();
        if let Some(envs) = new_envs {
            self.check_environment(&sandbox, envs)?;
        }
        // While an older generation is held, no agent has been told to start the current one.
        let has_started = matches!(status.phase, Phase::Allocated | Phase::Running | Phase::Lost)
            && !sandbox.holds_older_generation();
        let restarts = has_started && (changes_envs || update.image.is_some());
        if restarts {
            self.check_reset(&sandbox, context)?;
        }
        if let Some(resources) = resources {
            self.grow_machine_volume(cause, &sandbox, resources)?;
        }
        self.push_sandbox(cause, &sandbox, EventKind::SandboxUpdated(update.clone()), "");
        if keep_files.is_some() && status.phase == Phase::Failed {
            self.keep_layer(cause, &sandbox, false);
        }
        let revision = self.state().revision();
        let reason = if update.image.is_some() { "its image changed" } else { "its environment changed" };
        if update.image.is_some() {
            self.discard_image_state(cause, &sandbox, reason);
        } else if changes_envs {
            self.invalidate_memory(cause, &sandbox, reason);
            // The same update may have set the option.
            let updated = self.state().sandbox(&sandbox.id).unwrap_or(&sandbox).clone();
            if restarts {
                let keeps_layer = self.keep_layer_if_wanted(cause, &updated);
                if !keeps_layer
                    && RootFiles::from_spec(old) == RootFiles::Agent
                    && status.phase == Phase::Running
                {
                    self.discard_files(cause, &sandbox, reason);
                }
            }
        }
        if restarts {
            self.push_sandbox(cause, &sandbox, EventKind::SandboxReset, reason);
            self.place_again(cause, &sandbox, None, context);
        }
        Ok(self.sandbox_outcome(&sandbox, revision))
    }

    fn check_environment(
        &self,
        sandbox: &Sandbox,
        SharedSpec { envs, secrets, .. }: SharedSpec,
    ) -> Result<(), Rejection> {
        let takes_secrets = |agent: &Agent| agent.spec.has_feature(Capabilities::SECRETS);
        let holder = sandbox.holder().and_then(|agent| self.state().agent(agent));
        if let Some(agent) = holder.filter(|agent| secrets.is_some() && !takes_secrets(agent)) {
            return Err(Rejection::FailedPrecondition(format!(
                "{} is on agent {}, which does not support secrets; upgrade the agent first",
                sandbox.spec.name, agent.spec.agent_id
            )));
        }
        let whole = Some(Box::new(EnvChange { secrets, set: envs, unset: Vec::new() }));
        check_update(&SandboxUpdate { envs: whole, ..SandboxUpdate::default() }).map_err(Rejection::Invalid)
    }

    pub(in crate::decide) fn reset_sandbox(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.owned_target(target)?;
        self.require_grant_for_devices(&sandbox.spec.template)?;
        let waits_for_layer = sandbox.status.phase == Phase::Pending && sandbox.has_uncopied_layer();
        if (sandbox.status.is_stopped() || waits_for_layer) && self.state().has_kept_files(&sandbox) {
            return self.attempt(|draft| {
                draft.discard_files(cause, &sandbox, "the sandbox was reset");
                draft.push_consequences(cause, &sandbox);
                let fresh = draft.state().sandbox(&sandbox.id).expect("it is not removed").clone();
                draft.start(cause, &fresh, Queueing::ForCapacity, context)
            });
        }
        self.check_reset(&sandbox, context)?;
        self.discard_files(cause, &sandbox, "the sandbox was reset");
        self.push_sandbox(cause, &sandbox, EventKind::SandboxReset, "reset by the caller");
        let revision = self.state().revision();
        self.place_again(cause, &sandbox, None, context);
        Ok(self.sandbox_outcome(&sandbox, revision))
    }

    fn check_reset(&self, sandbox: &Sandbox, context: &dyn DecisionContext) -> Result<(), Rejection> {
        match sandbox.status.phase {
            Phase::Allocated | Phase::Running | Phase::Failed => {}
            Phase::Terminating => return check_not_terminating(sandbox),
            Phase::Stopped if sandbox.status.is_saved() => {
                return Err(Rejection::FailedPrecondition(format!(
                    "sandbox {} is suspended; boot it again with `sandkeeper start {} --cold`",
                    sandbox.id, sandbox.spec.name.name
                )));
            }
            Phase::Stopping | Phase::Stopped => {
                return Err(Rejection::FailedPrecondition(format!(
                    "sandbox {} is stopped; start it with `sandkeeper start {}`",
                    sandbox.id, sandbox.spec.name.name
                )));
            }
            Phase::Pending => {
                return Err(Rejection::FailedPrecondition(format!(
                    "sandbox {} is already waiting for capacity, so there is nothing to reset",
                    sandbox.id
                )));
            }
            Phase::Lost => {
                let agent = sandbox.holder().map_or("?", |agent| agent.as_str());
                let flags = sandbox.holder().map_or("--fenced", |agent| self.state().removal_flags(agent));
                return Err(Rejection::FailedPrecondition(format!(
                    "sandbox {} may still be running on agent {agent}, which is lost; wait until the agent \
                     reconnects, or make sure that it is shut down and run `agents remove {agent} {flags}`",
                    sandbox.id
                )));
            }
        }
        if sandbox.status.held.len() > 1 {
            return Err(Rejection::FailedPrecondition(format!(
                "sandbox {} was already reset, and its previous generation is not yet confirmed stopped; try again \
                 later",
                sandbox.id
            )));
        }
        // The holder of a withdrawn device keeps running, but its next generation would wait for ever.
        self.require_offered_devices(&sandbox.spec.template)?;
        if sandbox.status.phase != Phase::Failed && self.would_lose_capacity_to_queue(sandbox, context) {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot reset sandbox {}: no agent has free capacity, so it would lose its allocation to pending \
                 sandboxes and queue behind them; reset it when there is capacity",
                sandbox.id
            )));
        }
        Ok(())
    }

    /// Whether no agent has capacity now, and a queued sandbox would take the capacity that this one frees.
    fn would_lose_capacity_to_queue(&self, sandbox: &Sandbox, context: &dyn DecisionContext) -> bool {
        let shape = self.state().shape_of(&sandbox.spec);
        let state = self.state();
        let Some(holder) = sandbox.holder().and_then(|agent| state.agent(agent)) else { return false };
        // Try the indexed lookup first: there may be as many shapes as waiting sandboxes.
        place(state, &shape, Preference::new(context, &sandbox.spec.template), None).is_none()
            && any_fits_after(state, holder, sandbox, state.shapes_without_a_place(&shape.pool))
    }

    pub(in crate::decide) fn terminate_without_volumes(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        grace: Option<i64>,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.target(target)?;
        if sandbox.spec.template.volumes.is_some() && sandbox.status.phase != Phase::Terminating {
            let name = &sandbox.spec.name;
            return Err(Rejection::FailedPrecondition(format!(
                "{name} has volumes, so it was not terminated"
            )));
        }
        let has_option =
            sandbox.spec.template.options().keeps_files() && sandbox.status.phase != Phase::Terminating;
        if has_option || (sandbox.status.is_stopped() && sandbox.spec.template.has_stored_files()) {
            let name = &sandbox.spec.name;
            return Err(Rejection::FailedPrecondition(format!(
                "{name} has kept files, so it was not terminated"
            )));
        }
        self.terminate_sandbox(cause, target, grace)
    }

    pub(in crate::decide) fn terminate_sandbox(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        grace: Option<i64>,
    ) -> Result<Outcome, Rejection> {
        check_grace(grace).map_err(Rejection::Invalid)?;
        let sandbox = self.target(target)?;
        let status = &sandbox.status;
        let revision = self.state().revision() + 1;
        if status.phase != Phase::Terminating {
            self.terminate(cause, &sandbox, grace, "terminated by the caller");
            return Ok(self.sandbox_outcome(&sandbox, revision));
        }
        if sandbox.is_shorter_grace(grace) {
            self.push_sandbox(
                cause,
                &sandbox,
                EventKind::SandboxTerminating { grace },
                "grace period shortened",
            );
            return Ok(self.sandbox_outcome(&sandbox, revision));
        }
        Ok(self.sandbox_outcome(&sandbox, status.revision))
    }

    /// Terminates a sandbox, and removes it at once if it holds no allocation. For `grace`, see
    /// [`EventKind::SandboxTerminating`].
    pub(in crate::decide) fn terminate(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        grace: Option<i64>,
        reason: impl Into<Reason>,
    ) {
        let reason = reason.into();
        self.push_sandbox(cause, sandbox, EventKind::SandboxTerminating { grace }, reason.clone());
        if sandbox.status.held.is_empty() {
            self.push_sandbox(cause, sandbox, EventKind::SandboxRemoved { released: None }, reason);
        }
    }
}

/// The bytes by which an update enlarges a sandbox's record. A part that shrinks does not make up for another.
fn record_growth(
    sandbox: &Sandbox,
    update: &SandboxUpdate,
    new_envs: Option<&SharedSpec>,
    new_egress: Option<&SharedSpec>,
) -> u64 {
    let old = &sandbox.spec.template;
    let labels = update
        .labels
        .as_ref()
        .map_or(0, |new| new.text_bytes().saturating_sub(sandbox.status.labels.text_bytes()));
    let envs = new_envs.map_or(0, |new| new.environment_bytes().saturating_sub(old.environment_bytes()));
    let egress =
        new_egress.map_or(0, |new| new.options().egress_bytes().saturating_sub(old.options().egress_bytes()));
    let image = update.image.as_ref().map_or(0, |new| new.image.len().saturating_sub(old.image.len()));
    (labels + envs + egress + image) as u64
}

/// The labels that replace `old`. A box keeps the label without which its owner could not log in.
fn with_ssh_key_label(new: &Labels, old: &Labels) -> Result<Labels, Rejection> {
    let Some(owner) = old.get(SSH_KEY).filter(|_| new.get(SSH_KEY).is_none()) else {
        return Ok(new.clone());
    };
    let labels: Labels = new.iter().chain([(SSH_KEY, owner)]).collect();
    check_update(&SandboxUpdate { labels: Some(labels.clone()), ..SandboxUpdate::default() })
        .map_err(Rejection::Invalid)?;
    Ok(labels)
}

/// Checks that a sandbox may be changed or entered.
///
/// # Errors
/// If it is a warm instance, which somebody else will claim.
pub fn check_not_warm(sandbox: &Sandbox) -> Result<(), Rejection> {
    match sandbox.spec.template.origin.as_ref().filter(|_| sandbox.spec.template.is_warm()) {
        Some(origin) => Err(Rejection::FailedPrecondition(format!(
            "{} is a warm instance that nobody has claimed; claim one with `sandkeeper create NAME --template {}`",
            sandbox.spec.name, origin.name
        ))),
        None => Ok(()),
    }
}
