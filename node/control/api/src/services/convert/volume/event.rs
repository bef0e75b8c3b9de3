//! Encodes events about volumes and volume snapshots.

use sandkeeper_control_wire::checkpoint;
use sandkeeper_proto::v1::{self, EventType};
use sandkeeper_statemachine::{
    CheckpointChange, Event, EventKind, SnapshotEvent, VolumeEvent, VolumeSubject,
};

use super::{named_snapshot, named_volume, with_origin};

pub(in crate::services::convert) fn volume_event_type(event: &VolumeEvent) -> EventType {
    match event {
        VolumeEvent::Created { .. } => EventType::VolumeCreated,
        VolumeEvent::Attached { .. } => EventType::VolumeAttached,
        VolumeEvent::Detached { .. } => EventType::VolumeDetached,
        VolumeEvent::CheckpointRequested => EventType::VolumeCheckpointRequested,
        VolumeEvent::Checkpointed { .. } => EventType::VolumeCheckpointed,
        VolumeEvent::Unpinned => EventType::VolumeUnpinned,
        VolumeEvent::PinBroken { .. } => EventType::VolumePinBroken,
        VolumeEvent::Resized { .. } => EventType::VolumeResized,
        VolumeEvent::Deleted => EventType::VolumeDeleted,
        VolumeEvent::HeadChanged(CheckpointChange::Damaged(_)) => EventType::VolumeDamaged,
        VolumeEvent::HeadChanged(CheckpointChange::Repaired(_)) => EventType::VolumeRepaired,
        VolumeEvent::MemorySaved(_)
        | VolumeEvent::MemoryDiscarded
        | VolumeEvent::Emptied
        | VolumeEvent::FilesDiscarded
        | VolumeEvent::HeadChanged(_) => EventType::VolumeUpdated,
    }
}

pub(in crate::services::convert) fn snapshot_event_type(event: &SnapshotEvent) -> EventType {
    match event {
        SnapshotEvent::Created { .. } => EventType::VolumeSnapshotCreated,
        SnapshotEvent::ReadyChanged { .. }
        | SnapshotEvent::Salvaged(_)
        | SnapshotEvent::CheckpointChanged(_) => EventType::VolumeSnapshotUpdated,
        SnapshotEvent::Deleted => EventType::VolumeSnapshotDeleted,
    }
}

/// Adds the volume or snapshot to an encoded event, with the fields that the event sets.
pub(in crate::services::convert) fn describe(event: &Event, wire: &mut v1::Event) {
    let Some(subject) = event.header.subject.volume.as_deref() else { return };
    wire.namespace = subject.namespace().to_string();
    match (subject, &event.kind) {
        (VolumeSubject::Volume(id, name), EventKind::Volume(event)) => {
            let volume = v1::Volume { revision: wire.revision, ..named_volume(*id, name) };
            wire.volume = Some(changed_volume(volume, event, wire));
        }
        (VolumeSubject::Snapshot(id, name), EventKind::VolumeSnapshot(event)) => {
            let snapshot = v1::VolumeSnapshot { revision: wire.revision, ..named_snapshot(*id, name) };
            wire.volume_snapshot = Some(changed_snapshot(snapshot, event, wire));
        }
        _ => {}
    }
}

/// Adds the volume or snapshot that has changed its owner, if the event is about one.
pub(crate) fn describe_transfer(event: &Event, wire: &mut v1::Event) {
    let Some(subject) = event.header.subject.volume.as_deref() else { return };
    let owner = wire.owner.clone();
    let revision = wire.revision;
    wire.namespace = subject.namespace().to_string();
    wire.changed = vec!["owner".to_owned()];
    match subject {
        VolumeSubject::Volume(id, name) => {
            wire.volume = Some(v1::Volume { owner, revision, ..named_volume(*id, name) })
        }
        VolumeSubject::Snapshot(id, name) => {
            wire.volume_snapshot = Some(v1::VolumeSnapshot { owner, revision, ..named_snapshot(*id, name) });
        }
    }
}

fn changed_volume(mut volume: v1::Volume, event: &VolumeEvent, wire: &mut v1::Event) -> v1::Volume {
    match event {
        VolumeEvent::Created { size_bytes, snapshot, head, .. } => {
            volume.size_bytes = *size_bytes;
            volume.create_timestamp = wire.time;
            volume.source_snapshot = snapshot.as_ref().map_or_default(|(_, name)| name.to_string());
            volume.last_checkpoint = head.as_ref().map(checkpoint);
        }
        VolumeEvent::Attached { generation } => {
            wire.generation = *generation;
            volume.attached_generation = *generation;
            volume.agent_id.clone_from(&wire.agent_id);
            volume.pinned = true;
        }
        VolumeEvent::Detached { generation } => wire.generation = *generation,
        VolumeEvent::CheckpointRequested => volume.checkpoint_pending = true,
        VolumeEvent::Checkpointed { checkpoint: head, .. } => {
            volume.last_checkpoint = head.as_ref().map(checkpoint);
        }
        VolumeEvent::Resized { size_bytes } => volume.size_bytes = *size_bytes,
        VolumeEvent::MemorySaved(_) => wire.changed.push("memory_saved".to_owned()),
        VolumeEvent::MemoryDiscarded => wire.changed.push("memory_discarded".to_owned()),
        VolumeEvent::FilesDiscarded => wire.changed.push("files_discarded".to_owned()),
        VolumeEvent::Emptied => wire.changed.push("emptied".to_owned()),
        VolumeEvent::HeadChanged(change) => {
            wire.changed.push(changed_field(change));
            volume.last_checkpoint = change.replacement().map(checkpoint);
            volume.damage = remaining_damage(change);
        }
        VolumeEvent::Unpinned | VolumeEvent::PinBroken { .. } | VolumeEvent::Deleted => {}
    }
    volume
}

fn changed_snapshot(
    snapshot: v1::VolumeSnapshot,
    event: &SnapshotEvent,
    wire: &mut v1::Event,
) -> v1::VolumeSnapshot {
    match event {
        SnapshotEvent::Created { origin, checkpoint, ready } => v1::VolumeSnapshot {
            create_timestamp: wire.time,
            ready: *ready,
            ..with_origin(snapshot, origin, checkpoint.as_ref())
        },
        SnapshotEvent::ReadyChanged { ready } => {
            wire.changed.push("ready".to_owned());
            v1::VolumeSnapshot { ready: *ready, ..snapshot }
        }
        SnapshotEvent::Salvaged(data) => {
            wire.changed.push("checkpoint".to_owned());
            v1::VolumeSnapshot { checkpoint: Some(checkpoint(data)), ..snapshot }
        }
        SnapshotEvent::CheckpointChanged(change) => {
            wire.changed.push(changed_field(change));
            v1::VolumeSnapshot {
                checkpoint: change.replacement().map(checkpoint),
                damage: remaining_damage(change),
                ..snapshot
            }
        }
        SnapshotEvent::Deleted => snapshot,
    }
}

fn changed_field(change: &CheckpointChange) -> String {
    if change.replacement().is_some() { "checkpoint" } else { "damage" }.to_owned()
}

fn remaining_damage(change: &CheckpointChange) -> String {
    change.damage().map_or_default(|damage| damage.reason.clone())
}
