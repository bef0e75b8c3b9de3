//! Decodes requests about volumes and volume snapshots. The state machine checks sizes and mount paths.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::MAX_MOUNTS;
use sandkeeper_statemachine::{
    Actor, Command, Label, MountRequest, OwnedVolume, Rejection, Request, SnapshotName, State, VolumeCommand,
    VolumeKind, VolumeName, VolumeRequests,
};
use uuid::Uuid;

use crate::services::convert::{Fields, Retention, non_zero};

/// The most names in a request to verify.
const MAX_VERIFIED_NAMES: usize = 1_000;

/// Decodes the reference in the field `field`.
fn volume_ref(fields: &mut Fields, field: &str, wire: Option<&v1::VolumeRef>) -> VolumeName {
    let (namespace, name) = wire.map_or(("", ""), |wire| (&wire.namespace, &wire.name));
    let namespace = fields.label_or_default(&format!("{field}.namespace"), namespace);
    fields.volume_name(&format!("{field}.name"), namespace, name)
}

/// Decodes a request that has only a reference.
pub(crate) fn only_volume_ref(wire: Option<&v1::VolumeRef>) -> Result<VolumeName, Rejection> {
    let mut fields = Fields::default();
    let name = volume_ref(&mut fields, "ref", wire);
    fields.done().map(|()| name)
}

/// Decodes a request whose id is remembered.
fn remembered(
    request_id: &str,
    actor: Actor,
    retention: &Retention,
    decode: impl FnOnce(&mut Fields) -> VolumeCommand,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let id = Some(retention.caller_id(&mut fields, request_id));
    let command = Command::Volume(Box::new(decode(&mut fields)));
    fields.done().map(|()| Request { actor, id, command })
}

pub(crate) fn create(
    wire: &v1::CreateVolumeRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    remembered(&wire.request_id, actor, retention, |fields| {
        let namespace = fields.label_or_default("namespace", &wire.namespace);
        VolumeCommand::Create {
            name: fields.volume_name("name", namespace, &wire.name),
            size_bytes: non_zero(wire.size_bytes),
            from: fields.optional("from_snapshot", &wire.from_snapshot),
        }
    })
}

pub(crate) fn delete(
    wire: &v1::DeleteVolumeRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    remembered(&wire.request_id, actor, retention, |fields| {
        VolumeCommand::Delete(volume_ref(fields, "ref", wire.r#ref.as_ref()))
    })
}

pub(crate) fn resize(
    wire: &v1::ResizeVolumeRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    remembered(&wire.request_id, actor, retention, |fields| VolumeCommand::Resize {
        name: volume_ref(fields, "ref", wire.r#ref.as_ref()),
        size_bytes: wire.size_bytes,
    })
}

pub(crate) fn unpin(
    wire: &v1::UnpinVolumeRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    remembered(&wire.request_id, actor, retention, |fields| {
        VolumeCommand::Unpin(volume_ref(fields, "ref", wire.r#ref.as_ref()))
    })
}

pub(crate) fn revert(
    wire: &v1::RevertVolumeRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    remembered(&wire.request_id, actor, retention, |fields| VolumeCommand::Revert {
        name: volume_ref(fields, "ref", wire.r#ref.as_ref()),
        snapshot: fields.label("snapshot", &wire.snapshot),
    })
}

/// The ids of the snapshots and volumes to verify.
pub(crate) fn to_verify(wire: &v1::VerifyVolumesRequest, state: &State) -> Result<Vec<Uuid>, Rejection> {
    let mut fields = Fields::default();
    let count = wire.volumes.len() + wire.snapshots.len();
    fields.require(
        wire.all == (count == 0),
        "all",
        "must be set, or else volumes or snapshots, but not both",
    );
    if count > MAX_VERIFIED_NAMES {
        fields.refuse(
            "volumes",
            format!("must have at most {MAX_VERIFIED_NAMES} names with snapshots, has {count}"),
        );
    }
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    let snapshots = wire.snapshots.iter().take(MAX_VERIFIED_NAMES);
    let snapshots: Vec<_> = snapshots
        .map(|name| SnapshotName { namespace: namespace.clone(), name: fields.label("snapshots", name) })
        .collect();
    let volumes = wire.volumes.iter().take(MAX_VERIFIED_NAMES);
    let volumes: Vec<_> =
        volumes.map(|name| fields.volume_name("volumes", namespace.clone(), name)).collect();
    fields.done()?;
    if wire.all {
        return Ok(state.references().map(|found| found.id).collect());
    }
    let snapshot = |name| {
        state.volume_snapshot_named(&name).map(|found| found.id).ok_or(Rejection::SnapshotNotFound(name))
    };
    let volume =
        |name| state.volume_named(&name).map(|found| found.id).ok_or(Rejection::VolumeNotFound(name));
    snapshots.into_iter().map(snapshot).chain(volumes.into_iter().map(volume)).collect()
}

pub(crate) fn create_snapshot(
    wire: &v1::CreateVolumeSnapshotRequest,
    actor: Actor,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let volume = volume_ref(&mut fields, "volume", wire.volume.as_ref());
    let name = fields.label("name", &wire.name);
    fields.done()?;
    let command = VolumeCommand::CreateSnapshot { volume, name, ready: wire.ready };
    Ok(Request { actor, id: None, command: Command::Volume(Box::new(command)) })
}

pub(crate) fn delete_snapshot(
    wire: &v1::DeleteVolumeSnapshotRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    remembered(&wire.request_id, actor, retention, |fields| {
        let namespace = fields.label_or_default("namespace", &wire.namespace);
        VolumeCommand::DeleteSnapshot(SnapshotName { namespace, name: fields.label("name", &wire.name) })
    })
}

/// Decodes the volumes of a create. `None` if it has none, so that older cluster versions accept it.
pub(in crate::services::convert) fn from_create(
    fields: &mut Fields,
    wire: &v1::CreateSandboxRequest,
) -> Option<Box<VolumeRequests>> {
    if wire.volumes.is_empty() && wire.home.is_none() && wire.disk.is_none() {
        return None;
    }
    let count = wire.volumes.len();
    if count > MAX_MOUNTS {
        fields.refuse("volumes", format!("must have at most {MAX_MOUNTS} volumes, has {count}"));
    }
    let mounts = wire.volumes.iter().take(MAX_MOUNTS).enumerate().map(|(index, mount)| {
        let field = format!("volumes[{index}].volume");
        let name = fields.volume_name(&field, Label::default_name(), &mount.volume);
        let rule = "must be a named volume; a home or disk belongs to its own sandbox";
        fields.require(name.kind == VolumeKind::Named, &field, rule);
        MountRequest { volume: name.base, path: mount.path.clone(), read_only: mount.read_only }
    });
    let mounts = mounts.collect();
    let mut owned = |field: &str, wire: &v1::OwnedVolume| OwnedVolume {
        size_bytes: non_zero(wire.size_bytes),
        from: fields.optional(field, &wire.from_snapshot),
    };
    let home = wire.home.as_ref().map(|home| owned("home.from_snapshot", home));
    let disk = wire.disk.as_ref().map(|disk| owned("disk.from_snapshot", disk));
    Some(Box::new(VolumeRequests { mounts, home, disk }))
}
