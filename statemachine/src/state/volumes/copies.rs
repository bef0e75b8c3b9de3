//! Decides what to do with the volume images that an agent reports.

use crate::state::{Phase, Reference, RootFiles, State};
use crate::values::ids::AgentId;
use crate::version::KEPT_FILES_SINCE;
use crate::volume::{CopyFault, FaultKind, LocalCopy, VolumeKind, checkpoint_key};

/// What to do with a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyVerdict {
    /// Leave it alone.
    Keep,
    /// The store has its data, so the agent may evict it.
    Cache,
    /// It is obsolete.
    Remove,
    /// It may have data that nothing else has. The leader proposes [`crate::VolumeCommand::StartSalvage`].
    StartSalvage,
    /// Its salvage snapshot exists and waits for the upload.
    Upload,
}

impl State {
    /// Decides what to do with a copy on an agent.
    pub fn copy_verdict(&self, agent: &AgentId, copy: &LocalCopy) -> CopyVerdict {
        let volume = self.volume(&copy.volume);
        let pin = volume.and_then(|volume| volume.pin.as_ref());
        // On whichever agent: an operator may have moved the data directory of a dead one.
        let assigned = pin.is_some_and(|pin| pin.since == copy.pin);
        if assigned || copy.mounted || self.unconfirmed_restore().is_some() {
            return CopyVerdict::Keep;
        }
        if let Some(snapshot) = self.volume_snapshot(&copy.id) {
            return match (snapshot.is_uploading(), snapshot.origin.agent.as_ref() == Some(agent)) {
                (true, true) => CopyVerdict::Upload,
                (false, _) if snapshot.damage.is_none() => CopyVerdict::Remove,
                _ => CopyVerdict::Keep,
            };
        }
        // Even an older copy may have the blocks that a repair needs.
        let is_needed = self.damaged_count() > 0
            && (volume.is_some_and(|volume| volume.damage.is_some())
                || self.snapshots_of(copy.volume).any(|snapshot| snapshot.damage.is_some()));
        if let Some(stored) = self.stored_as(copy) {
            return if is_needed || stored.damage.is_some() { CopyVerdict::Keep } else { CopyVerdict::Cache };
        }
        // A copy from before a restore may be newer than the backup, or of a volume that the backup does not know.
        let foreign = self.cluster().is_none_or(|cluster| cluster.id != copy.cluster);
        // Otherwise any agent could plant a snapshot in any namespace.
        if foreign && self.is_secured() && self.cluster().is_some_and(|cluster| cluster.restored.is_none()) {
            return CopyVerdict::Keep;
        }
        let unsaved = foreign || volume.is_some_and(|volume| volume.broken_pins.contains(&copy.pin));
        let holder = volume.and_then(|volume| self.sandbox(volume.holder.as_ref()?));
        let has_root = self.cluster_version() >= KEPT_FILES_SINCE
            && holder.is_some_and(|holder| {
                RootFiles::from_spec(&holder.spec.template) == RootFiles::MachineVolume
            });
        match (unsaved && (copy.name.kind != VolumeKind::Machine || has_root), self.volume_store()) {
            (false, _) if is_needed => CopyVerdict::Keep,
            (false, _) => CopyVerdict::Remove,
            (true, Some(_)) => CopyVerdict::StartSalvage,
            (true, None) => CopyVerdict::Keep,
        }
    }

    /// A reference to the checkpoint that has exactly the copy's data. An adoption may have changed its name.
    pub fn stored_as(&self, copy: &LocalCopy) -> Option<Reference<'_>> {
        let name = copy.matches.as_deref()?;
        let head = self.reference(&copy.volume);
        let head = head.filter(|head| checkpoint_key(&head.checkpoint.name) == checkpoint_key(name));
        head.or_else(|| self.references_to(name).next())
    }

    /// Whether deciding this report would fail a sandbox or break a pin.
    pub fn is_affected_by(&self, fault: &CopyFault) -> bool {
        let Some(volume) = self.volume(&fault.volume) else { return false };
        let pin = volume.pin.as_ref().filter(|pin| pin.agent == fault.agent && pin.since == fault.pin);
        let Some(pin) = pin else { return false };
        let is_stale = fault.kind == FaultKind::Stale;
        let Some(generation) = volume.attached else { return is_stale };
        let holder = volume.holder.as_ref().and_then(|holder| self.sandbox(holder));
        (is_stale || pin.attachment == fault.attachment)
            && holder.is_some_and(|holder| {
                holder.status.generation == generation
                    && matches!(holder.status.phase, Phase::Allocated | Phase::Running)
            })
    }
}
