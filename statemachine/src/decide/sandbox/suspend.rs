//! Suspending and resuming a sandbox, and what happens to an idle or expired one.

use std::time::Duration;

use crate::command::Target;
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::decide::sandbox::stop::Queueing;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::fleet::capabilities::Capabilities;
use crate::rejection::Rejection;
use crate::spec::options::IdleAction;
use crate::state::{Phase, Sandbox, Suspension};
use crate::status::cause::CauseKind;
use crate::status::legacy_reasons::IDLE;

impl Draft {
    pub(in crate::decide) fn suspend_sandbox(
        &mut self,
        cause: &mut Cause,
        target: &Target,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.owned_target(target)?;
        let is_withdrawn = self.undo_start(cause, &sandbox, "its start was withdrawn by the caller");
        if is_withdrawn {
            return Ok(self.sandbox_outcome(&sandbox, self.state().revision()));
        }
        let is_saved = sandbox.status.is_saved();
        if !is_saved {
            require_running(&sandbox, "suspend")?;
        }
        // The repeated event replaces the cause, so that nothing wakes the sandbox any more.
        if sandbox.status.stays_suspended() {
            return Ok(self.sandbox_outcome(&sandbox, sandbox.status.revision));
        }
        self.require_freezer(&sandbox)?;
        self.push_sandbox(cause, &sandbox, EventKind::SandboxSuspended, "suspended by the caller");
        Ok(self.sandbox_outcome(&sandbox, self.state().revision()))
    }

    pub(in crate::decide) fn resume_sandbox(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        wait: Queueing,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.owned_target(target)?;
        if self.state().saved_memory(&sandbox).is_some() || sandbox.status.is_interrupted() {
            return self.start(cause, &sandbox, wait, context);
        }
        // Its idle timeout may have suspended it before its processes ended.
        if sandbox.status.is_stopped()
            && sandbox.status.idle_timed_out()
            && sandbox.spec.template.layer.is_some()
        {
            return self.start(cause, &sandbox, wait, context);
        }
        require_running(&sandbox, "resume")?;
        if sandbox.status.suspension != Some(Suspension::Frozen) {
            return Ok(self.sandbox_outcome(&sandbox, sandbox.status.revision));
        }
        // A save cannot be cancelled, and the sandbox must not look RUNNING until it is restored.
        let kind = if sandbox.is_saving() { EventKind::SandboxResuming } else { EventKind::SandboxResumed };
        self.push_sandbox(cause, &sandbox, kind, "");
        Ok(self.sandbox_outcome(&sandbox, self.state().revision()))
    }

    /// Applies the idle policy of a sandbox that its agent reports as idle.
    pub(in crate::decide) fn handle_idle(&mut self, cause: &mut Cause, sandbox: &Sandbox) {
        let Some(idle) = sandbox.idle_policy() else { return };
        if sandbox.status.phase != Phase::Running
            || sandbox.status.is_suspended()
            || sandbox.is_recently_resumed(self.next_time())
        {
            return;
        }
        let reason = CauseKind::Idle.with(idle_reason(sandbox));
        let kind = match idle.action {
            IdleAction::Suspend => EventKind::SandboxSuspended,
            IdleAction::Stop => {
                self.keep_or_discard_files(cause, sandbox, &reason.text);
                EventKind::SandboxStopping { grace: None }
            }
        };
        self.push_sandbox(cause, sandbox, kind, reason);
    }

    /// Applies the expiry policy of a sandbox that runs, is idle or has failed.
    pub(in crate::decide) fn pause_expired(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        action: IdleAction,
    ) {
        const REASON: &str = "its time to live has ended";
        // A stop is about to keep its files.
        let action =
            if sandbox.status.cause().kind == CauseKind::KeepingFiles { IdleAction::Suspend } else { action };
        let has_memory = sandbox.status.phase == Phase::Running || sandbox.status.is_saved();
        if action == IdleAction::Suspend && has_memory && self.require_freezer(sandbox).is_ok() {
            return self.push_sandbox(cause, sandbox, EventKind::SandboxSuspended, REASON);
        }
        // A restore that has failed can be tried again.
        let stays_saved = action == IdleAction::Suspend
            && sandbox.status.held.is_empty()
            && self.state().saved_memory(sandbox).is_some();
        if action == IdleAction::Stop && has_memory {
            self.keep_or_discard_files(cause, sandbox, REASON);
        } else if !stays_saved {
            self.discard_memory(cause, sandbox, REASON);
        }
        self.push_sandbox(cause, sandbox, EventKind::SandboxStopping { grace: None }, REASON);
        if stays_saved {
            self.push_sandbox(cause, sandbox, EventKind::SandboxSuspended, REASON);
        }
    }

    /// Prepares a stop by a policy.
    fn keep_or_discard_files(&mut self, cause: &Cause, sandbox: &Sandbox, reason: &str) {
        if self.state().keeps_files(sandbox) {
            self.discard_memory(cause, sandbox, reason);
            self.keep_layer(cause, sandbox, false);
        } else {
            self.discard_files(cause, sandbox, reason);
        }
    }

    /// Fails if the sandbox is on an agent that cannot freeze it.
    pub(in crate::decide) fn require_freezer(&self, sandbox: &Sandbox) -> Result<(), Rejection> {
        let agent = sandbox.holder().and_then(|agent| self.state().agent(agent));
        if agent.is_none_or(|agent| agent.spec.has_feature(Capabilities::FREEZE)) {
            return Ok(());
        }
        Err(Rejection::FailedPrecondition(format!(
            "cannot suspend {}: its agent lacks the capability {:?}; upgrade the agent, or stop the sandbox instead",
            sandbox.spec.name,
            Capabilities::FREEZE
        )))
    }
}

pub(in crate::decide) fn idle_reason(sandbox: &Sandbox) -> String {
    let timeout = sandbox.idle_policy().map_or(0, |idle| idle.timeout.unsigned_abs());
    format!("{IDLE} {}", humantime::format_duration(Duration::from_nanos(timeout)))
}

fn require_running(sandbox: &Sandbox, verb: &str) -> Result<(), Rejection> {
    let name = &sandbox.spec.name;
    let phase = sandbox.status.phase;
    let advice = match phase {
        Phase::Running => return Ok(()),
        Phase::Pending | Phase::Allocated => "wait until it is running",
        Phase::Stopping | Phase::Stopped | Phase::Failed => "`sandkeeper start` starts its next generation",
        Phase::Terminating | Phase::Lost => "`sandkeeper explain` shows why",
    };
    Err(Rejection::FailedPrecondition(format!("cannot {verb} {name}: it is {}; {advice}", phase.as_str())))
}
