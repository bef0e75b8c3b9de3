//! Giving a volume the data of one of its snapshots.

use super::repairs::require_undamaged;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::rejection::Rejection;
use crate::values::ids::Label;
use crate::volume::{Checkpoint, CheckpointChange, SnapshotName, VolumeEvent, VolumeName};

impl Draft {
    pub(super) fn revert_volume(
        &mut self,
        cause: &mut Cause,
        name: &VolumeName,
        snapshot: &Label,
    ) -> Result<Outcome, Rejection> {
        let volume = self.volume_named(name)?;
        let snapshot =
            self.snapshot_named(&SnapshotName { namespace: name.namespace.clone(), name: snapshot.clone() })?;
        self.require_detached(&volume)?;
        require_undamaged(&format!("snapshot {}", snapshot.name), snapshot.damage.as_ref())?;
        let refuse = |why: String| {
            Err(Rejection::FailedPrecondition(format!(
                "cannot revert volume {name} to {}: {why}",
                snapshot.name.name
            )))
        };
        if snapshot.origin.volume != volume.id {
            return refuse(
                "the snapshot was taken from another volume; use `sandkeeper volume create --from`"
                    .to_owned(),
            );
        }
        let Some(data) = &snapshot.checkpoint else {
            return refuse("the snapshot is empty, or is still being uploaded".to_owned());
        };
        if let Some(agent) = volume.pinned_to() {
            return refuse(format!(
                "it is pinned to agent {agent}; wait for its final checkpoint, or run `sandkeeper volume unpin {}`",
                name.short()
            ));
        }
        // The host could mount this volume, and must never mount what a guest has written.
        if data.vm_written.is_some() && volume.vm_written.is_none() {
            return refuse(
                "only virtual machines can use the snapshot; use `sandkeeper volume create --from`"
                    .to_owned(),
            );
        }
        if snapshot.origin.size_bytes > volume.size_bytes {
            let event = VolumeEvent::Resized { size_bytes: snapshot.origin.size_bytes };
            self.change_volume(cause, &volume, event, "");
        }
        let reason = format!(
            "reverted to snapshot {}, with the files of {}",
            snapshot.name.name,
            self.state().format_time(data.time)
        );
        let head = Checkpoint { vm_written: volume.vm_written, ..data.clone() };
        self.change_volume(
            cause,
            &volume,
            VolumeEvent::HeadChanged(CheckpointChange::Replaced(head)),
            &reason,
        );
        if let Some(holder) = self.holder_of(&volume) {
            self.invalidate_memory(cause, &holder, &format!("volume {} was reverted", name.short()));
        }
        Ok(self.volume_outcome(&volume.id))
    }
}
