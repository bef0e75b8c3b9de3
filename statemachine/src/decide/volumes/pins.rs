//! Ending a pin without a final checkpoint.

use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::rejection::Rejection;
use crate::state::{Phase, Sandbox, Volume};
use crate::values::ids::AgentId;
use crate::volume::{CopyFault, FaultKind, VolumeEvent, VolumeName};

impl Draft {
    pub(super) fn unpin_volume(
        &mut self,
        cause: &mut Cause,
        name: &VolumeName,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let volume = self.volume_named(name)?;
        self.require_detached(&volume)?;
        if volume.pin.is_some() {
            self.break_pin(cause, &volume, "unpinned by the caller");
            self.place_holder(&volume, context);
        }
        Ok(self.volume_outcome(&volume.id))
    }

    /// Fails the generation that uses an unusable copy. Once that is gone, the volume gives up a stale copy.
    pub(super) fn report_fault(
        &mut self,
        cause: &mut Cause,
        fault: &CopyFault,
        context: &mut dyn DecisionContext,
    ) -> Outcome {
        let volume = self.state().volume(&fault.volume).filter(|_| self.state().is_affected_by(fault));
        let Some(volume) = volume.cloned() else { return Outcome::Done };
        let name = volume.name.short();
        let agent = &fault.agent;
        let why = match fault.kind {
            FaultKind::Stale => format!(
                "the copy of volume {name} on agent {agent} is older than its last checkpoint, so the agent's disk has \
                 gone back in time"
            ),
            FaultKind::Failed => format!(
                "volume {name} has failed after an I/O error on agent {agent}, whose disk may have been full; start the \
                 sandbox again once that disk works"
            ),
        };
        if let Some(holder) = self.holder_of(&volume).filter(|_| volume.attached.is_some()) {
            self.discard_memory(cause, &holder, &why);
            self.keep_layer_if_wanted(cause, &holder);
            self.fail(cause, &holder, None, None, &why);
        } else {
            self.break_pin(cause, &volume, &why);
            self.place_holder(&volume, context);
        }
        Outcome::Done
    }

    /// The volume continues from its head. Its agent's copy is salvaged if the agent ever reports it.
    pub(in crate::decide) fn break_pin(&mut self, cause: &mut Cause, volume: &Volume, why: &str) {
        // Breaking another pin of its sandbox may have emptied a machine volume.
        if self.state().volume(&volume.id).is_none_or(|now| now.pin.is_none()) {
            return;
        }
        let event = VolumeEvent::PinBroken { data_from: volume.head.as_ref().map(|head| head.time) };
        let reason = format!("{why}; {}", volume.fallback(self.state().timeline()));
        self.change_volume(cause, volume, event, &reason);
        if let Some(holder) = self.holder_of(volume) {
            let why = format!("volume {} may have lost writes", volume.name.short());
            self.invalidate_memory(cause, &holder, &why);
        }
    }

    /// A holder that waited for the pin may now fit on another agent.
    pub(super) fn place_holder(&mut self, volume: &Volume, context: &mut dyn DecisionContext) {
        if let Some(holder) = self.holder_of(volume).filter(|holder| holder.status.phase == Phase::Pending) {
            self.place_again(&mut Cause::leader(), &holder, None, context);
        }
    }

    /// Breaks the pins that tie an AUTO_RECREATE sandbox to a lost agent, if it can do without that agent.
    pub(in crate::decide) fn abandon_agent(&mut self, cause: &mut Cause, sandbox: &Sandbox, agent: &AgentId) {
        // An older generation may still run there.
        let attached = self.state().volumes_of(sandbox).any(|volume| volume.attached.is_some());
        if attached || self.state().volume_without_fallback(sandbox, agent).is_some() {
            return;
        }
        let there = self.state().volumes_of(sandbox).filter(|volume| volume.pinned_to() == Some(agent));
        for volume in there.cloned().collect::<Vec<_>>() {
            self.break_pin(cause, &volume, &format!("agent {agent} is lost"));
        }
    }

    /// Ends the pins that began with a generation that never started. Nothing was written under them.
    pub(in crate::decide) fn unpin_unused(&mut self, cause: &mut Cause, sandbox: &Sandbox, reason: &str) {
        let untouched = |volume: &&Volume| volume.attached.is_none() && volume.has_unused_pin();
        for volume in self.state().volumes_of(sandbox).filter(untouched).cloned().collect::<Vec<_>>() {
            self.change_volume(cause, &volume, VolumeEvent::Unpinned, reason);
        }
    }
}
