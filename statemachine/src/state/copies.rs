//! What becomes of the images of volumes that an agent reports.

use super::State;
use crate::ids::AgentId;
use crate::volume::{LocalCopy, VolumeKind};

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
                (true, false) => CopyVerdict::Keep,
                (false, _) => CopyVerdict::Remove,
            };
        }
        let head = volume.and_then(|volume| volume.head.as_ref());
        let stored =
            |name: &str| head.is_some_and(|head| head.name == name) || self.is_snapshot_checkpoint(name);
        if copy.matches.as_deref().is_some_and(stored) {
            return CopyVerdict::Cache;
        }
        // A copy from before a restore may be newer than the backup, or of a volume that the backup does not know.
        let foreign = self.cluster().is_none_or(|cluster| cluster.id != copy.cluster);
        // Otherwise any agent could plant a snapshot in any namespace.
        if foreign && self.is_secured() && self.cluster().is_some_and(|cluster| cluster.restored.is_none()) {
            return CopyVerdict::Keep;
        }
        let unsaved = foreign || volume.is_some_and(|volume| volume.broken_pins.contains(&copy.pin));
        match (unsaved && copy.name.kind != VolumeKind::Machine, self.volume_store()) {
            (false, _) => CopyVerdict::Remove,
            (true, Some(_)) => CopyVerdict::StartSalvage,
            (true, None) => CopyVerdict::Keep,
        }
    }
}
