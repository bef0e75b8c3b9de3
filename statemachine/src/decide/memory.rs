//! The saved memory of virtual machines and containers.
//!
//! Architecture invariant: memory is restored only with the disks that it was saved with. The agent deletes the image
//! before the guest continues, and every decision that changes or reverts a sandbox's volumes discards the image's key.

use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::rejection::Rejection;
use crate::state::{Phase, SAVE_FAILED, Sandbox, Suspension};
use crate::volume::{SavedMemory, VolumeEvent};

/// The prefix of an agent's reason if the image was intact, but the start failed after the agent had deleted it.
const IMAGE_CONSUMED: &str = "the restored guest did not continue";

impl Draft {
    /// Records that the current generation has saved itself and ended.
    pub(super) fn hear_saved(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        memory: &SavedMemory,
        context: &mut dyn DecisionContext,
    ) {
        let (status, generation) = (&sandbox.status, sandbox.status.generation);
        let machine = sandbox.spec.template.machine_mount();
        let Some(machine) = machine
            .filter(|_| memory.is_bounded() && status.running_since.is_some() && status.held.len() == 1)
        else {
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
        // The reason says whether the idle policy has suspended it.
        let reason = status
            .reason
            .split(SAVE_FAILED)
            .next()
            .filter(|_| status.is_suspended())
            .unwrap_or("its memory is saved");
        self.push_sandbox(cause, sandbox, EventKind::SandboxSaved { generation }, reason);
        if status.suspension != Some(Suspension::Frozen) {
            self.push_sandbox(cause, sandbox, EventKind::SandboxStarted, "resumed while it was being saved");
            self.place_again(cause, sandbox, None, context);
        }
    }

    /// Records why a virtual machine is only frozen.
    pub(super) fn hear_save_failed(&mut self, cause: &mut Cause, sandbox: &Sandbox, why: &str) {
        let why = why.strip_prefix(SAVE_FAILED.trim_start_matches("; ")).unwrap_or(why);
        // A drain would try to save a resumed one again. It restarts a frozen one.
        let is_draining = sandbox.holder().is_some_and(|agent| self.state().drain(agent).is_some());
        if sandbox.spec.template.is_golden() {
            self.terminate(cause, sandbox, Some(0), why);
            self.back_off(sandbox, &format!("its memory snapshot cannot be saved: {why}"));
        } else if sandbox.status.suspension == Some(Suspension::Resuming) && !is_draining {
            self.push_sandbox(cause, sandbox, EventKind::SandboxResumed, "");
        } else {
            let reason = format!("{}{SAVE_FAILED}{why}", sandbox.status.reason);
            self.push_sandbox(cause, sandbox, EventKind::SandboxSuspended, reason);
        }
    }

    /// Fails a generation whose memory cannot be restored. A golden snapshot with the same image is replaced.
    pub(super) fn hear_memory_lost(&mut self, cause: &mut Cause, sandbox: &Sandbox, reason: &str) {
        let state = self.state();
        let template =
            sandbox.spec.template.origin.as_ref().map(|origin| origin.template_name(&sandbox.spec.name));
        let golden = template.and_then(|name| state.golden_instance(state.template(&name)?));
        let lost = state.saved_memory(sandbox).filter(|_| !reason.starts_with(IMAGE_CONSUMED));
        let golden = golden
            .filter(|golden| golden.id != sandbox.id && lost.is_some() && state.saved_memory(golden) == lost)
            .cloned();
        self.discard_memory(cause, sandbox, reason);
        let reason = if sandbox.status.ever_ran {
            format!("{reason}; `sandkeeper start` boots it with the files on its volumes")
        } else {
            reason.to_owned()
        };
        self.fail(cause, sandbox, Some(sandbox.status.generation), None, &reason);
        if let Some(golden) = golden {
            self.terminate(&mut Cause::leader(), &golden, Some(0), "its memory snapshot cannot be restored");
        }
    }

    /// Discards a sandbox's saved memory as a side effect of a command. A suspended sandbox becomes STOPPED.
    pub(super) fn invalidate_memory(&mut self, cause: &Cause, sandbox: &Sandbox, why: &str) {
        if self.state().saved_memory(sandbox).is_none() {
            return;
        }
        self.discard_memory(cause, sandbox, why);
        if self.state().sandbox(&sandbox.id).is_some_and(|now| now.status.phase == Phase::Stopped) {
            let (kind, reason) =
                (EventKind::SandboxStopping { grace: None }, format!("its memory was discarded: {why}"));
            self.push_sandbox(&mut cause.consequence(), sandbox, kind, reason);
        } else {
            self.push_consequences(cause, sandbox);
        }
    }

    /// Fails if a sandbox has saved memory that no agent could restore.
    pub(super) fn require_compatible_agent(&self, sandbox: &Sandbox) -> Result<(), Rejection> {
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
