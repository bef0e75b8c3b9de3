//! What happens to a container's files when its processes end unasked, or its layer is lost.

use sandkeeper_vocabulary::nanos::SECOND;

use crate::command::Report;
use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::spec::FailurePolicy;
use crate::state::ReadableLayer;
use crate::state::{Phase, RootFiles, Sandbox};
use crate::status::cause::{CauseKind, Reason};
use crate::values::ids::AgentId;

impl Draft {
    /// Releases a generation that has ended on an agent that still has its files. A suspended container stops, so that it
    /// wakes from them. Any other fails.
    pub(in crate::decide) fn fail_with_files(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        exit_code: Option<i32>,
        reason: impl Into<Reason>,
    ) {
        let reason = reason.into();
        let generation = sandbox.status.generation;
        let is_stopped = self.stop_suspended(cause, sandbox, &reason.text);
        if is_stopped {
            return self.push_sandbox(
                cause,
                sandbox,
                EventKind::AllocationReleased { generation },
                reason.text,
            );
        }
        self.keep_layer_if_wanted(cause, sandbox);
        self.fail(cause, sandbox, Some(generation), exit_code, reason);
    }

    /// Stops a suspended container with its files, so that whatever would have resumed it starts it. Returns whether it was one.
    pub(in crate::decide) fn stop_suspended(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        why: &str,
    ) -> bool {
        let state = self.state();
        let status = &sandbox.status;
        let spec = &sandbox.spec.template;
        let kind = match status.cause().kind {
            _ if status.suspension.is_none() || spec.is_warm() => return false,
            CauseKind::Idle => CauseKind::Idle,
            _ if status.is_paused() => CauseKind::Interrupted,
            _ => return false,
        };
        let has_root_on_volume =
            RootFiles::from_spec(spec) != RootFiles::Agent && state.agent_keeps_layers(sandbox);
        if !has_root_on_volume {
            let keeps_layer = self.keep_layer_if_wanted(cause, sandbox);
            if !keeps_layer {
                return false;
            }
        }
        self.discard_memory(cause, sandbox, why);
        let reason = kind.with(format!("its suspended processes have ended, and its files are kept: {why}"));
        self.push_sandbox(cause, sandbox, EventKind::SandboxStopping { grace: None }, reason);
        true
    }

    /// Handles a start or a copy that has not found the sandbox's layer.
    pub(in crate::decide) fn handle_layer_lost(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        report: &Report,
        why: &str,
        context: &mut dyn DecisionContext,
    ) {
        let status = &sandbox.status;
        let generation = report.generation;
        let is_start = sandbox.holder() == Some(&report.agent)
            && generation == status.generation
            && (status.phase == Phase::Allocated || status.is_lost_while_starting());
        let is_copy = status.held.is_empty()
            && sandbox.readable_layer() == Some(ReadableLayer { agent: &report.agent, generation });
        if is_start {
            self.push_sandbox(cause, sandbox, EventKind::AllocationReleased { generation }, why);
        }
        if is_start || is_copy {
            self.give_up_layer(cause, sandbox, why);
        }
        if is_start && self.state().sandbox(&sandbox.id).is_some_and(|now| now.status.phase == Phase::Pending)
        {
            self.place_again(cause, sandbox, None, context);
        }
    }

    /// Lets a sandbox continue from its last copy. If nothing at all is left of it, it fails.
    pub(in crate::decide) fn give_up_layer(&mut self, cause: &mut Cause, sandbox: &Sandbox, why: &str) {
        let Some(now) = self.state().sandbox(&sandbox.id).cloned() else { return };
        let spec = &now.spec.template;
        let Some(layer) = &spec.layer else { return };
        if layer.is_copied {
            return self.set_layer(cause, &now, None, why);
        }
        self.lose_files(cause, &now, why);
        let has_rest = spec.kept_files.is_some() || spec.volumes.is_some() || spec.options().keeps_files();
        if !has_rest
            && now.status.held.is_empty()
            && matches!(now.status.phase, Phase::Stopped | Phase::Pending)
        {
            self.fail(cause, &now, None, None, format!("its files are lost: {why}"));
        }
    }

    /// Records that a generation is gone together with its agent.
    pub(in crate::decide) fn lose_generation(&mut self, cause: &Cause, sandbox: &Sandbox, why: &str) {
        if sandbox.has_started() && self.state().keeps_layer(sandbox) {
            self.lose_files(cause, sandbox, why);
        }
    }

    /// Frees at most `limit` PENDING sandboxes whose layers are on lost agents. Returns how many events it added.
    pub(in crate::decide) fn recover_layers(&mut self, limit: usize) -> usize {
        let state = self.state();
        let before = self.len();
        let stranded = state.pending_with_pins().filter_map(|sandbox| {
            let agent = sandbox.spec.template.pinned_to()?;
            self.may_leave_layer(sandbox, agent).then(|| (sandbox.clone(), agent.clone()))
        });
        // Giving up a layer adds up to three events.
        let stranded: Vec<(Sandbox, AgentId)> = stranded.take(limit / 3).collect();
        for (sandbox, agent) in stranded {
            self.give_up_layer(&mut Cause::leader(), &sandbox, &format!("agent {agent} is lost"));
        }
        self.len() - before
    }

    fn may_leave_layer(&self, sandbox: &Sandbox, agent: &AgentId) -> bool {
        let state = self.state();
        let status = &sandbox.status;
        let Some(record) = state.agent(agent) else { return true };
        let Some(since) = record.lost_since else { return false };
        let is_due = if status.failure_policy == FailurePolicy::AutoRecreate {
            since.plus(i64::from(status.recovery_timeout_seconds) * SECOND) <= self.next_time()
        } else {
            // A machine that reboots is back soon, with all files.
            record.shut_down.is_none() && sandbox.spec.template.kept_files.is_some()
        };
        // A volume that is still pinned there would keep it waiting anyway.
        let has_pinned_volume = state.volumes_of(sandbox).any(|volume| volume.pinned_to() == Some(agent));
        is_due
            && !has_pinned_volume
            && status.held.is_empty()
            && state.unconfirmed_restore().is_none()
            && !state.recovery_paused().contains(agent)
    }

    /// Brings the record of the layer up to date for a generation that is about to run. Returns what its user must know.
    pub(in crate::decide) fn begin_with_layer(&mut self, cause: &Cause, sandbox: &Sandbox) -> Option<String> {
        let spec = &sandbox.spec.template;
        self.set_layer_copied(cause, sandbox, false);
        if !spec.has_lost_files() {
            return None;
        }
        self.set_layer(cause, sandbox, None, "it continues without its newest files");
        let origin = if spec.kept_files.is_some() { "its last copy" } else { "its image" };
        Some(format!("its newest files outside volumes were lost, so it has started from {origin}"))
    }
}
