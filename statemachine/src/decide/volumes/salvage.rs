//! Salvage snapshots. They preserve data that is newer than a volume's head: an agent's copy, or a checkpoint that a
//! restored backup does not have.

use uuid::Uuid;

use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::rejection::Rejection;
use crate::state::{CopyVerdict, Sandbox, Volume, VolumeSnapshot};
use crate::values::ids::{AgentId, MAX_LABEL_BYTES, Timestamp};
use crate::volume::{
    Checkpoint, LocalCopy, MAX_VOLUME_BYTES, MAX_VOLUME_SNAPSHOTS, MIN_VOLUME_BYTES, SnapshotEvent,
    SnapshotName, SnapshotOrigin, VolumeId, VolumeKind, VolumeName, checkpoint_key,
};

impl Draft {
    pub(super) fn start_salvage(&mut self, cause: &mut Cause, agent: &AgentId, copy: &LocalCopy) -> Outcome {
        let state = self.state();
        let due = state.copy_verdict(agent, copy) == CopyVerdict::StartSalvage
            && state.volume_snapshot_count() < MAX_VOLUME_SNAPSHOTS;
        if let Some(name) = salvage_name(&copy.name, copy.id)
            .filter(|name| due && state.volume_snapshot_named(name).is_none())
        {
            let origin = SnapshotOrigin {
                volume: copy.volume,
                volume_name: copy.name.clone(),
                size_bytes: copy.size_bytes.clamp(MIN_VOLUME_BYTES, MAX_VOLUME_BYTES),
                agent: Some(agent.clone()),
                salvaged_pin: Some(copy.pin),
            };
            let reason =
                format!("agent {agent} has a copy of volume {} with unsaved data", copy.name.short());
            let event = SnapshotEvent::Created { origin, checkpoint: None, ready: 0 };
            self.push_snapshot(cause, copy.id, &name, Some(agent), event, reason);
        }
        Outcome::Done
    }

    pub(super) fn finish_salvage(
        &mut self,
        cause: &mut Cause,
        agent: &AgentId,
        copy: &Uuid,
        checkpoint: &Checkpoint,
    ) -> Outcome {
        let awaited = |snapshot: &&VolumeSnapshot| {
            snapshot.is_uploading()
                && snapshot.origin.agent.as_ref() == Some(agent)
                && checkpoint.is_bounded()
        };
        if let Some(VolumeSnapshot { name, origin, .. }) =
            self.state().volume_snapshot(copy).filter(awaited).cloned()
        {
            let vm_written =
                checkpoint.vm_written.or_else(|| self.state().volume(&origin.volume)?.vm_written);
            // The agent's clock may be ahead.
            let checkpoint = Checkpoint {
                time: self.state().timeline().cluster_time(checkpoint.time).min(self.next_time()),
                vm_written,
                ..checkpoint.clone()
            };
            self.push_snapshot(
                cause,
                *copy,
                &name,
                Some(agent),
                SnapshotEvent::Salvaged(checkpoint),
                String::new(),
            );
        }
        Outcome::Done
    }

    pub(super) fn salvage_checkpoint(
        &mut self,
        cause: &mut Cause,
        volume: VolumeId,
        volume_name: &VolumeName,
        checkpoint: &Checkpoint,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let state = self.state();
        if state.references_to(&checkpoint.name).next().is_some() || !checkpoint.is_bounded() {
            return Ok(Outcome::Done);
        }
        if state.volume_snapshot_count() >= MAX_VOLUME_SNAPSHOTS {
            return Err(Rejection::TooManyVolumes(format!("{MAX_VOLUME_SNAPSHOTS} volume snapshots")));
        }
        let id = context.new_uuid();
        let name = salvage_name(volume_name, id).filter(|name| state.volume_snapshot_named(name).is_none());
        let name = name.ok_or_else(|| Rejection::invalid("name", "gives no free name for a snapshot"))?;
        let origin = SnapshotOrigin {
            volume,
            volume_name: volume_name.clone(),
            size_bytes: checkpoint.size_bytes.clamp(MIN_VOLUME_BYTES, MAX_VOLUME_BYTES),
            agent: None,
            salvaged_pin: Some(Timestamp(0)),
        };
        // The clock that dated it may be wrong. One that the volume itself wrote is newer than the backup's head.
        let is_successor = checkpoint_key(&checkpoint.name).starts_with(&volume.to_string());
        let head = state.volume(&volume).and_then(|volume| volume.head.as_ref()).filter(|_| is_successor);
        let backed_up = head.filter(|head| Some(head.time) <= state.backup_time());
        let earliest = backed_up.map_or(Timestamp(0), |head| head.time.plus(1));
        let time = state.timeline().cluster_time(checkpoint.time).max(earliest).min(self.next_time());
        let reason = format!(
            "the store has a checkpoint of {}, which is newer than the backup",
            state.format_time(time)
        );
        let checkpoint = Some(Checkpoint { time, ..checkpoint.clone() });
        self.push_snapshot(
            cause,
            id,
            &name,
            None,
            SnapshotEvent::Created { origin, checkpoint, ready: 0 },
            reason,
        );
        Ok(Outcome::Done)
    }

    /// Says which volumes of a sandbox that is about to run have older files than it, or a predecessor, has written.
    pub(in crate::decide) fn describe_older_files(&self, sandbox: &Sandbox) -> String {
        let state = self.state();
        let note = |volume: &Volume| {
            let is_first_use = volume.pin.as_ref().is_some_and(|pin| !pin.used);
            if !is_first_use || volume.name.kind == VolumeKind::Machine {
                return None;
            }
            let is_salvaged =
                |head: &Checkpoint| state.references_to(&head.name).any(|found| found.is_salvage);
            let why = match state.newer_salvage(volume) {
                Some(snapshot) => format!("snapshot {} has newer files", snapshot.name.name),
                None if volume.broken_pins.is_empty() || volume.head.as_ref().is_some_and(is_salvaged) => {
                    return None;
                }
                // No sandbox has run on it since a pin was broken.
                None if volume.cached_on.is_none() => {
                    "later writes are lost, unless their agent salvages them".to_owned()
                }
                None => return None,
            };
            Some(format!("{}; {why}", volume.fallback(self.state().timeline())))
        };
        state.volumes_of(sandbox).filter_map(note).collect::<Vec<_>>().join("; ")
    }
}

/// `salvage-VOLUME-xxxxxxxx`, with the volume's name shortened to fit.
fn salvage_name(volume: &VolumeName, id: Uuid) -> Option<SnapshotName> {
    let mut name = format!("salvage-{}", volume.short().replace('.', "-"));
    name.truncate(MAX_LABEL_BYTES - 9);
    let name = format!("{name}-{:08x}", id.as_fields().0).parse().ok()?;
    Some(SnapshotName { namespace: volume.namespace.clone(), name })
}
