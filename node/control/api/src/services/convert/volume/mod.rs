//! Encodes volumes and volume snapshots, as far as the replicated state knows them.

pub(super) mod event;
pub(crate) mod list;
pub(crate) mod request;

use crate::services::convert::access;
use sandkeeper_control_wire::{checkpoint, stored, volume_kind};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    Checkpoint, Label, Mount, SnapshotName, SnapshotOrigin, State, Volume, VolumeId, VolumeName,
    VolumeSnapshot,
};
use uuid::Uuid;

fn text(value: Option<&impl ToString>) -> String {
    value.map_or_default(ToString::to_string)
}

/// A volume of which only the id and name are known.
pub(crate) fn named_volume(id: VolumeId, name: &VolumeName) -> v1::Volume {
    v1::Volume {
        volume_id: id.to_string(),
        namespace: name.namespace.to_string(),
        name: name.short(),
        kind: volume_kind(name.kind).into(),
        ..v1::Volume::default()
    }
}

/// Encodes a volume. `state` has its holder and the store.
pub fn volume(volume: &Volume, state: &State) -> v1::Volume {
    let holder = volume.holder.as_ref().and_then(|id| state.sandbox(id));
    v1::Volume {
        owner: volume.owner.as_ref().map(access::owner),
        size_bytes: volume.size_bytes,
        used_bytes: volume.head.as_ref().map_or(0, |head| head.used_bytes),
        create_timestamp: volume.created.0,
        source_snapshot: text(volume.snapshot.as_ref().map(|(_, name)| name)),
        holder: text(holder.map(|holder| &holder.spec.name.name)),
        holder_id: text(volume.holder.as_ref()),
        attached_generation: volume.attached.unwrap_or(0),
        agent_id: text(volume.pinned_to().or(volume.cached_on.as_ref())),
        pinned: volume.pin.is_some(),
        last_checkpoint: volume.head.as_ref().map(checkpoint),
        checkpoint_pending: volume.open_request().is_some(),
        has_store: state.volume_store().is_some(),
        revision: volume.revision,
        vm_written: volume.vm_written.is_some(),
        damage: text(volume.damage.as_ref().map(|damage| &damage.reason)),
        newer_snapshot: text(state.newer_salvage(volume).map(|snapshot| &snapshot.name.name)),
        inherited_from: inherited_from(volume.head.as_ref(), state),
        ..named_volume(volume.id, &volume.name)
    }
}

/// The id of the other cluster that stores a checkpoint, or nothing.
pub(crate) fn inherited_from(checkpoint: Option<&Checkpoint>, state: &State) -> String {
    let writer = checkpoint.and_then(|checkpoint| stored(checkpoint).target()).map(|target| target.cluster);
    text(writer.filter(|writer| state.cluster().is_some_and(|cluster| cluster.id != *writer)).as_ref())
}

/// A snapshot of which only the id and name are known.
pub(super) fn named_snapshot(id: Uuid, name: &SnapshotName) -> v1::VolumeSnapshot {
    v1::VolumeSnapshot {
        snapshot_id: id.to_string(),
        namespace: name.namespace.to_string(),
        name: name.name.to_string(),
        ..v1::VolumeSnapshot::default()
    }
}

/// Adds a snapshot's origin and data.
pub(super) fn with_origin(
    snapshot: v1::VolumeSnapshot,
    origin: &SnapshotOrigin,
    data: Option<&Checkpoint>,
) -> v1::VolumeSnapshot {
    let is_salvage = origin.salvaged_pin.is_some();
    v1::VolumeSnapshot {
        volume: origin.volume_name.short(),
        volume_id: origin.volume.to_string(),
        size_bytes: origin.size_bytes,
        checkpoint: data.map(checkpoint),
        salvaged_from: text(origin.agent.as_ref().filter(|_| is_salvage)),
        found_in_store: is_salvage && origin.agent.is_none(),
        uploading: is_salvage && data.is_none(),
        ..snapshot
    }
}

/// Encodes a snapshot.
pub fn snapshot(snapshot: &VolumeSnapshot) -> v1::VolumeSnapshot {
    let named = named_snapshot(snapshot.id, &snapshot.name);
    v1::VolumeSnapshot {
        owner: snapshot.owner.as_ref().map(access::owner),
        create_timestamp: snapshot.created.0,
        ready: snapshot.ready,
        damage: text(snapshot.damage.as_ref().map(|damage| &damage.reason)),
        revision: snapshot.revision,
        ..with_origin(named, &snapshot.origin, snapshot.checkpoint.as_ref())
    }
}

/// Encodes a volume of a sandbox in this namespace.
pub(super) fn mount(mount: &Mount, namespace: &Label) -> v1::VolumeMount {
    v1::VolumeMount {
        volume: mount.name(namespace).short(),
        path: mount.path.clone(),
        read_only: mount.read_only,
        volume_id: mount.volume.to_string(),
        kind: volume_kind(mount.kind).into(),
    }
}
