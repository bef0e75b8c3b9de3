//! The saved memory of virtual machines and containers.
//!
//! Architecture invariant: memory is restored only with the disks that it was saved with. The agent deletes the image
//! before the guest continues, and every decision that changes or reverts a sandbox's volumes discards the image's key.

use crate::context::DecisionContext;
use crate::decide::sandbox::suspend::idle_reason;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::rejection::Rejection;
use crate::state::{Phase, Sandbox, Suspension};
use crate::status::cause::{CauseKind, Reason, SaveState, StatusCause};
use crate::status::legacy_reasons;
use crate::volume::{SavedMemory, VolumeEvent};

impl Draft {
    /// Records that the current generation has saved itself and ended.
    pub(in crate::decide) fn handle_saved(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        memory: &SavedMemory,
        context: &mut dyn DecisionContext,
    ) {
        let status = &sandbox.status;
        let generation = status.generation;
        let is_valid = memory.is_bounded() && status.running_since.is_some() && status.held.len() == 1;
        let Some(machine) = sandbox.spec.template.machine_mount().filter(|_| is_valid) else {
            return self.fail(
                cause,
                sandbox,
                Some(generation),
                None,
                "its agent reported invalid saved memory",
            );
        };
        self.push_volume(
            cause,
            &machine.volume,
            Some(sandbox),
            None,
            VolumeEvent::MemorySaved(memory.clone()),
            "",
        );
        let StatusCause { kind, save } = status.cause();
        let reason = kind.with(match kind {
            _ if status.is_suspended() && save != SaveState::Failed => status.reason.clone(),
            CauseKind::Idle => idle_reason(sandbox),
            CauseKind::Fork => legacy_reasons::FORK.to_owned(),
            _ => "its memory is saved".to_owned(),
        });
        self.push_sandbox(cause, sandbox, EventKind::SandboxSaved { generation }, reason);
        if status.suspension != Some(Suspension::Frozen) {
            self.push_sandbox(cause, sandbox, EventKind::SandboxStarted, "resumed while it was being saved");
            self.place_again(cause, sandbox, None, context);
        }
    }

    /// Records why a sandbox is only frozen.
    pub(in crate::decide) fn handle_save_failed(&mut self, cause: &mut Cause, sandbox: &Sandbox, why: &str) {
        let why = legacy_reasons::without_save_prefix(why);
        if sandbox.spec.template.is_golden() {
            self.terminate(cause, sandbox, Some(0), why);
            self.back_off(sandbox, &format!("its memory snapshot cannot be saved: {why}"));
        } else if sandbox.status.suspension == Some(Suspension::Resuming) {
            self.push_sandbox(cause, sandbox, EventKind::SandboxResumed, "");
        } else {
            let reason = Reason {
                cause: StatusCause { save: SaveState::Failed, ..sandbox.status.cause() },
                text: legacy_reasons::with_failed_save(&sandbox.status.reason, why),
            };
            self.push_sandbox(cause, sandbox, EventKind::SandboxSuspended, reason);
        }
    }

    /// Fails a generation whose memory image is damaged or missing. A golden snapshot with the same image is replaced.
    pub(in crate::decide) fn handle_memory_lost(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        reason: &str,
    ) {
        let state = self.state();
        let template =
            sandbox.spec.template.origin.as_ref().map(|origin| origin.template_name(&sandbox.spec.name));
        let golden = template.and_then(|name| state.golden_instance(state.template(&name)?));
        let lost = state.saved_memory(sandbox);
        let golden = golden
            .filter(|golden| golden.id != sandbox.id && lost.is_some() && state.saved_memory(golden) == lost)
            .cloned();
        self.fail_without_memory(cause, sandbox, reason);
        if let Some(golden) = golden {
            self.terminate(&mut Cause::leader(), &golden, Some(0), "its memory snapshot cannot be restored");
        }
    }

    /// Fails a generation whose memory cannot be restored. Its files stay.
    pub(in crate::decide) fn fail_without_memory(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        reason: &str,
    ) {
        self.discard_memory(cause, sandbox, reason);
        let advice = if !sandbox.status.ever_ran {
            ""
        } else if self.state().has_kept_files(sandbox) {
            "; `sandkeeper start` boots it with its files, and `sandkeeper reset` from its image"
        } else {
            "; `sandkeeper start` boots it with the files on its volumes"
        };
        self.fail(cause, sandbox, Some(sandbox.status.generation), None, format!("{reason}{advice}"));
    }

    /// Discards a sandbox's saved memory as a side effect of a command. A suspended sandbox becomes STOPPED.
    pub(in crate::decide) fn invalidate_memory(&mut self, cause: &Cause, sandbox: &Sandbox, why: &str) {
        if self.state().saved_memory(sandbox).is_none() {
            return;
        }
        self.discard_memory(cause, sandbox, why);
        if self.state().sandbox(&sandbox.id).is_some_and(|now| now.status.phase == Phase::Stopped) {
            // An idle sandbox still wakes on use.
            let rest = if sandbox.status.idle_timed_out() { CauseKind::Idle } else { CauseKind::Other };
            let reason = rest.with(format!("its memory was discarded: {why}"));
            let kind = EventKind::SandboxStopping { grace: None };
            self.push_sandbox(&mut cause.consequence(), sandbox, kind, reason);
        } else {
            self.push_consequences(cause, sandbox);
        }
    }

    /// Fails if a sandbox has saved memory that no agent could restore.
    pub(in crate::decide) fn require_compatible_agent(&self, sandbox: &Sandbox) -> Result<(), Rejection> {
        match self.state().saved_memory(sandbox) {
            Some(memory) if self.state().lacks_compatible_agent(sandbox) => {
                Err(Rejection::FailedPrecondition(format!(
                    "cannot resume {}: its memory was saved on {}, and no live agent of its pool has that kind of machine; add such an agent, \
                 or discard the memory and boot it with its files: `sandkeeper start {} --cold`",
                    sandbox.spec.name,
                    memory.machine_name(),
                    sandbox.spec.name.name
                )))
            }
            _ => Ok(()),
        }
    }
}
