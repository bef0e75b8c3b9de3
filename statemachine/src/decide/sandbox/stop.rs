//! Stopping a sandbox and starting it again.

use crate::command::Target;
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::limits::check_grace;
use crate::placement::{Preference, instances_to_evict, place, shortage_under, waits_for_store};
use crate::rejection::Rejection;
use crate::state::{Phase, Sandbox};
use crate::status::cause::CauseKind;
use crate::status::legacy_reasons::IDLE;
use crate::status::wait::{Need, Undo, Wait};
use crate::version::JOBS_SINCE;

/// Whether a start waits if its sandbox does not fit now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::decide) enum Queueing {
    Never,
    ForCapacity,
    /// For capacity and quota, for this many nanoseconds.
    Within(i64),
}

impl Queueing {
    pub(in crate::decide) fn new(wait: bool, queue: Option<i64>) -> Self {
        queue
            .filter(|timeout| *timeout > 0)
            .map_or(if wait { Self::ForCapacity } else { Self::Never }, Self::Within)
    }
}

impl Draft {
    pub(in crate::decide) fn stop_sandbox(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        grace: Option<i64>,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.owned_target(target)?;
        check_stoppable(&sandbox, grace)?;
        // Repeating a stop must not erase what the first one has kept.
        if sandbox.spec.template.options().keeps_files() {
            self.keep_layer(cause, &sandbox, false);
        } else if !sandbox.status.is_stopped() {
            self.discard_files(cause, &sandbox, "the sandbox was stopped");
        }
        Ok(self.stop(cause, &sandbox, grace))
    }

    /// Stops a sandbox for its caller, and discards its memory.
    pub(in crate::decide) fn stop(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        grace: Option<i64>,
    ) -> Outcome {
        let status = &sandbox.status;
        // The repeated event replaces the cause, so that nothing wakes the sandbox any more.
        let wakes = (status.idle_timed_out() || status.is_interrupted())
            && self.state().cluster_version() >= JOBS_SINCE;
        let reason = if wakes || !status.is_stopped() {
            "stopped by the caller"
        } else if status.phase == Phase::Stopping && sandbox.is_shorter_grace(grace) {
            &status.reason
        } else {
            return self.sandbox_outcome(sandbox, status.revision);
        };
        self.discard_memory(cause, sandbox, "the sandbox was stopped");
        let revision = self.state().revision() + 1;
        self.push_sandbox(cause, sandbox, EventKind::SandboxStopping { grace }, reason);
        self.sandbox_outcome(sandbox, revision)
    }

    pub(in crate::decide) fn start_sandbox(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        cold: bool,
        wait: Queueing,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.owned_target(target)?;
        if !cold || self.state().saved_memory(&sandbox).is_none() {
            return self.start(cause, &sandbox, wait, context);
        }
        if !sandbox.status.held.is_empty() {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot start {} cold: its memory is being restored; stop it first, with --keep-files",
                sandbox.spec.name
            )));
        }
        self.attempt(|draft| {
            draft.invalidate_memory(cause, &sandbox, "the caller asked for a cold start");
            if sandbox.status.phase == Phase::Pending {
                draft.place_again(&mut cause.consequence(), &sandbox, None, context);
            }
            draft.start(cause, &sandbox, wait, context)
        })
    }

    /// Starts a sandbox that is not running, from its saved memory if it has any.
    pub(in crate::decide) fn start(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        wait: Queueing,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let state = self.state();
        let status = &sandbox.status;
        check_not_terminating(sandbox)?;
        if let Some(agent) = status.held.iter().map(|held| &held.agent).find(|agent| state.is_lost(agent)) {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot start {}: it may still be running on agent {agent}, which is lost; wait until the agent \
                 reconnects, or make sure that it is shut down and run `sandkeeper agents remove {agent} {}`",
                sandbox.spec.name,
                state.removal_flags(agent)
            )));
        }
        // Starting a sandbox that runs, or is about to, succeeds and changes nothing.
        if !matches!(status.phase, Phase::Stopping | Phase::Stopped | Phase::Failed) {
            return Ok(self.sandbox_outcome(sandbox, status.revision));
        }
        if status.held.len() > 1 {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot start {}: two of its generations are not yet confirmed stopped; try again when it is STOPPED",
                sandbox.spec.name
            )));
        }
        self.require_grant_for_devices(&sandbox.spec.template)?;
        self.require_offered_devices(&sandbox.spec.template)?;
        self.require_compatible_agent(sandbox)?;
        self.require_place_or_queue(sandbox, wait != Queueing::Never, context)?;
        let queued = match wait {
            Queueing::Within(timeout) => Some(self.queued_start(sandbox, timeout)?),
            Queueing::Never | Queueing::ForCapacity => None,
        };
        let revision = self.state().revision() + 1;
        let resumes = self.state().saved_memory(sandbox).is_some();
        let reason = if resumes { "resumed by the caller" } else { "started by the caller" };
        self.push_sandbox(cause, sandbox, EventKind::SandboxStarted, reason);
        if let Some((kind, why)) = queued {
            self.push_sandbox(cause, sandbox, kind, why.as_deref().unwrap_or(reason));
        }
        self.place_again(cause, sandbox, None, context);
        Ok(self.sandbox_outcome(sandbox, revision))
    }

    /// The event for a start with a queue timeout, and why it waits for its quota, if it does.
    fn queued_start(
        &self,
        sandbox: &Sandbox,
        timeout: i64,
    ) -> Result<(EventKind, Option<String>), Rejection> {
        let status = &sandbox.status;
        let shape = self.state().shape_of(&sandbox.spec);
        self.require_suitable_agent(&shape)?;
        let need = Need::to_start(&sandbox.spec.template);
        // A sandbox that holds an allocation, or is about to be recovered, still counts towards its quota.
        let is_counted = !status.held.is_empty() || status.is_recoverable();
        let quota_wait =
            if is_counted { None } else { self.quota_wait(&sandbox.spec.name.namespace, need, 0)? };
        let quota = quota_wait.as_ref().map(|wait| wait.need);
        if quota.is_some() {
            self.check_queue(&shape)?;
        }
        let undo = Some(if status.idle_timed_out() { Undo::Idle } else { Undo::Stop });
        let until = Some(self.next_time().plus(timeout));
        Ok((
            EventKind::SandboxQueued { wait: Wait { quota, undo }, until },
            quota_wait.map(|wait| wait.reason),
        ))
    }

    /// Returns a sandbox to rest, if it is PENDING after a start with a queue timeout. Returns whether it was.
    pub(in crate::decide) fn undo_start(&mut self, cause: &mut Cause, sandbox: &Sandbox, why: &str) -> bool {
        let reason = match sandbox.status.undo().filter(|_| sandbox.status.phase == Phase::Pending) {
            Some(Undo::Stop) => CauseKind::Other.with(why),
            Some(Undo::Idle) => CauseKind::Idle.with(format!("{IDLE} too long, and then {why}")),
            Some(Undo::Remove) | None => return false,
        };
        self.push_sandbox(cause, sandbox, EventKind::SandboxStopping { grace: None }, reason.clone());
        if sandbox.status.held.is_empty() && self.state().saved_memory(sandbox).is_some() {
            self.push_sandbox(cause, sandbox, EventKind::SandboxSuspended, reason);
        }
        true
    }

    /// Succeeds if the sandbox fits now, or may wait. It always may while its own stop or the store is in the way.
    fn require_place_or_queue(
        &self,
        sandbox: &Sandbox,
        wait: bool,
        context: &dyn DecisionContext,
    ) -> Result<(), Rejection> {
        let state = self.state();
        let template = &sandbox.spec.template;
        let shape = state.shape_of(&sandbox.spec);
        let preferred = Preference::new(context, template);
        if state.queue_length(&shape) == 0 && place(state, &shape, preferred, None).is_some() {
            return Ok(());
        }
        let mut pinned = state.volumes_of(sandbox).filter_map(|volume| Some((volume, volume.pinned_to()?)));
        let stuck = pinned.clone().find(|(_, agent)| state.is_lost(agent));
        if !wait && let Some((volume, agent)) = stuck {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot start {}: volume {name} is pinned to agent {agent}, which is lost; wait until the agent \
                 reconnects, or give up the data that only it has with `sandkeeper volume unpin {name} --force`",
                sandbox.spec.name,
                name = volume.name.short()
            )));
        }
        // Without a store, a layer's agent may still return, or get capacity.
        let uploading =
            (state.volume_store().is_some() && pinned.next().is_some()) || template.pinned_to().is_some();
        let constraints = preferred.constraints;
        let will_get_capacity = || {
            waits_for_store(state, &shape, constraints)
                || instances_to_evict(state, &shape, constraints, false).is_some()
        };
        if !wait && !uploading && sandbox.status.held.is_empty() && !will_get_capacity() {
            return Err(Rejection::NoCapacity(shortage_under(state, &shape, constraints)));
        }
        self.check_queue(&shape)
    }
}

pub(in crate::decide) fn check_stoppable(sandbox: &Sandbox, grace: Option<i64>) -> Result<(), Rejection> {
    check_grace(grace).map_err(Rejection::Invalid)?;
    check_not_terminating(sandbox)?;
    // It would then count towards a quota that has not admitted it.
    if sandbox.status.quota_need().is_some_and(|need| need.is_new) {
        return Err(Rejection::FailedPrecondition(format!(
            "cannot stop {}: it is new and waits for its quota; terminate it instead",
            sandbox.spec.name
        )));
    }
    Ok(())
}

pub(in crate::decide) fn check_not_terminating(sandbox: &Sandbox) -> Result<(), Rejection> {
    if sandbox.status.phase == Phase::Terminating {
        return Err(Rejection::FailedPrecondition(format!("sandbox {} is being terminated", sandbox.id)));
    }
    Ok(())
}
