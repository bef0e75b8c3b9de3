//! Decisions about volumes.

mod checkpoints;
mod manage;
mod mounts;
mod pins;
mod repairs;
mod revert;
mod salvage;
mod snapshots;

pub(super) use self::mounts::MachineCopy;
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::MAX_TEXT_BYTES;
use crate::rejection::Rejection;
use crate::state::{Sandbox, Volume};
use crate::volume::{VolumeCommand, VolumeEvent, VolumeId, VolumeKind, VolumeName};

impl Draft {
    pub(super) fn decide_volume(
        &mut self,
        cause: &mut Cause,
        command: &VolumeCommand,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        if let VolumeCommand::Resize { name, .. }
        | VolumeCommand::RequestCheckpoint(name)
        | VolumeCommand::Revert { name, .. }
        | VolumeCommand::CreateSnapshot { volume: name, .. } = command
            && name.kind == VolumeKind::Machine
        {
            return Err(Rejection::FailedPrecondition(format!(
                "volume {name} holds the memory of a virtual machine, and the cluster manages it; save the sandbox with \
                 `sandkeeper suspend`, or copy it with `sandkeeper fork`"
            )));
        }
        match command {
            VolumeCommand::Create { name, size_bytes, from } => {
                self.create_volume(cause, name, *size_bytes, from.as_ref(), context)
            }
            VolumeCommand::Delete(name) => self.delete_volume(cause, name),
            VolumeCommand::Resize { name, size_bytes } => self.resize_volume(cause, name, *size_bytes),
            VolumeCommand::RequestCheckpoint(name) => self.request_checkpoint(cause, name),
            VolumeCommand::Unpin(name) => self.unpin_volume(cause, name, context),
            VolumeCommand::CreateSnapshot { volume, name, ready } => {
                self.create_snapshot(cause, volume, name, *ready, context)
            }
            VolumeCommand::DeleteSnapshot(name) => self.delete_snapshot(cause, name),
            VolumeCommand::ConfigureStore { url } => self.configure_store(cause, url),
            VolumeCommand::Offer(offer) => Ok(self.record_offer(cause, offer, context)),
            VolumeCommand::StartSalvage { agent, copy } => Ok(self.start_salvage(cause, agent, copy)),
            VolumeCommand::FinishSalvage { agent, copy, checkpoint } => {
                Ok(self.finish_salvage(cause, agent, copy, checkpoint))
            }
            VolumeCommand::ReportDamage { checkpoint, reason } => {
                Ok(self.report_damage(cause, checkpoint, reason, context))
            }
            VolumeCommand::FinishRepair { checkpoint, repair, replacement } => {
                Ok(self.finish_repair(cause, checkpoint, *repair, replacement.as_ref()))
            }
            VolumeCommand::ReportFault(fault) => Ok(self.report_fault(cause, fault, context)),
            VolumeCommand::SalvageCheckpoint { volume, name, checkpoint } => {
                self.salvage_checkpoint(cause, *volume, name, checkpoint, context)
            }
            VolumeCommand::AdoptCheckpoint { checkpoint, copy } => {
                self.adopt_checkpoint(cause, checkpoint, copy)
            }
            VolumeCommand::Revert { name, snapshot } => self.revert_volume(cause, name, snapshot),
        }
    }

    /// The volume as it is now, or [`Outcome::Done`] if it no longer exists.
    pub(super) fn volume_outcome(&self, id: &VolumeId) -> Outcome {
        self.state().volume(id).map_or(Outcome::Done, |volume| Outcome::Volume(Box::new(volume.clone())))
    }

    fn configure_store(&mut self, cause: &mut Cause, url: &str) -> Result<Outcome, Rejection> {
        if !(1..=MAX_TEXT_BYTES).contains(&url.len()) {
            return Err(Rejection::invalid("volume_store", format!("must have 1 to {MAX_TEXT_BYTES} bytes")));
        }
        let recorded = self.state().volume_store();
        if recorded != Some(url) {
            // An upload to the old store could be recorded afterwards, and would be missing from the new one.
            if recorded.is_some() && self.state().open_uploads().next().is_some() {
                return Err(Rejection::FailedPrecondition(
                    "agents may still upload to the recorded store; stop the sandboxes that have volumes, and wait \
                     until no volume is pinned"
                        .to_owned(),
                ));
            }
            if self.state().blob_uploads().next().is_some() {
                let text = "blobs are being uploaded to the recorded store; wait for pushes and builds";
                return Err(Rejection::FailedPrecondition(text.to_owned()));
            }
            let kind = EventKind::VolumeStoreConfigured { url: url.to_owned() };
            self.push(cause, Subject::default(), 0, kind, String::new());
        }
        Ok(Outcome::Done)
    }

    fn require_store(&self) -> Result<(), Rejection> {
        self.state().volume_store().map(drop).ok_or(Rejection::NoVolumeStore)
    }

    fn volume_named(&self, name: &VolumeName) -> Result<Volume, Rejection> {
        // A warm instance has no owner, but its volumes may have the data of somebody's snapshot.
        let is_reached = |volume: &&Volume| {
            let holder = volume.holder.as_ref().and_then(|id| self.state().sandbox(id));
            self.reach.includes(volume.owner.as_ref())
                && holder
                    .is_none_or(|holder| !holder.spec.template.is_warm() || self.reaches_snapshots_of(holder))
        };
        let found = self.state().volume_named(name).filter(is_reached);
        found.cloned().ok_or_else(|| Rejection::VolumeNotFound(name.clone()))
    }

    fn holder_of(&self, volume: &Volume) -> Option<Sandbox> {
        self.state().sandbox(volume.holder.as_ref()?).cloned()
    }

    /// Rejects a command because a sandbox holds the volume.
    fn in_use(&self, volume: &Volume, holder: &Sandbox, advice: String) -> Rejection {
        if !self.reach.includes(holder.owner()) {
            return Rejection::FailedPrecondition(format!(
                "somebody else's sandbox holds volume {}",
                volume.name
            ));
        }
        Rejection::VolumeInUse {
            volume: volume.name.clone(),
            holder: holder.spec.name.name.clone(),
            holder_id: holder.id.clone(),
            holder_phase: holder.status.phase_name().to_owned(),
            advice,
        }
    }

    /// Adds an event that appears in the history of the volume and of its holder.
    fn change_volume(&mut self, cause: &mut Cause, volume: &Volume, event: VolumeEvent, reason: &str) {
        let holder = self.holder_of(volume);
        self.push_volume(cause, &volume.id, holder.as_ref(), None, event, reason);
    }
}
