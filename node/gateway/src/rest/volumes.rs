//! Volumes and their snapshots.

use axum::http::StatusCode;
use sandkeeper_client::{Reason, v1};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use super::call::Namespace;
use super::call::{Call, PageQuery};
use super::json::values::{Time, convert_all, enumeration};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::request::extract::{IdempotencyKey, Json, Path};
use crate::rest::json::owner::Owner;

pub(super) fn routes() -> Vec<Operation> {
    operations![
        create_volume,
        list_volumes,
        get_volume,
        resize_volume,
        delete_volume,
        create_snapshot,
        list_snapshots,
        get_snapshot,
        delete_snapshot
    ]
}

enumeration! {
    /// A `home`, `disk` or `machine` belongs to one sandbox, and is deleted with it.
    VolumeKind { Named, Home, Disk, Machine }
}

/// A persistent disk.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Volume {
    id: String,
    namespace: String,
    name: String,
    owner: Option<Owner>,
    kind: Option<VolumeKind>,
    size_bytes: u64,
    used_bytes: u64,
    create_time: Option<Time>,
    source_snapshot: String,
    /// The name of the sandbox that holds the volume.
    holder: String,
    holder_id: String,
    /// The agent that has the volume, or had it last.
    agent_id: String,
    /// That agent may have data that no checkpoint has.
    pinned: bool,
    /// The time of the data in the newest checkpoint.
    checkpoint_time: Option<Time>,
    /// False if the cluster has no volume store, so that the volume has no checkpoints.
    has_store: bool,
    /// A virtual machine has used the volume or its source, so only virtual machines can use it.
    vm_written: bool,
    revision: u64,
}

impl From<v1::Volume> for Volume {
    fn from(wire: v1::Volume) -> Self {
        Self {
            kind: VolumeKind::from_wire(wire.kind()),
            id: wire.volume_id,
            owner: wire.owner.map(Into::into),
            namespace: wire.namespace,
            name: wire.name,
            size_bytes: wire.size_bytes,
            used_bytes: wire.used_bytes,
            create_time: Time::from_nanos(wire.create_timestamp),
            source_snapshot: wire.source_snapshot,
            holder: wire.holder,
            holder_id: wire.holder_id,
            agent_id: wire.agent_id,
            pinned: wire.pinned,
            checkpoint_time: wire.last_checkpoint.and_then(|checkpoint| Time::from_nanos(checkpoint.time)),
            has_store: wire.has_store,
            vm_written: wire.vm_written,
            revision: wire.revision,
        }
    }
}

fn volume_ref(call: &Call, name: String) -> v1::VolumeRef {
    v1::VolumeRef { namespace: call.namespace.clone(), name }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"name": "data", "size_bytes": 1_073_741_824}))))]
struct NewVolume {
    /// A DNS label.
    name: String,
    /// From 16 MiB to 1 TiB. Defaults to the size of the snapshot, or else 5 GiB.
    #[serde(default)]
    size_bytes: u64,
    #[serde(default)]
    from_snapshot: String,
}

/// Create a volume
#[cfg_attr(test, utoipa::path(post, path = "/v1/volumes", tag = "volumes", params(Namespace, IdempotencyKey),
    responses((status = 201, body = Volume))))]
async fn create_volume(
    call: Call,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(request): Json<NewVolume>,
) -> Result<(StatusCode, Json<Volume>), ApiError> {
    let NewVolume { name, size_bytes, from_snapshot } = request;
    let request =
        v1::CreateVolumeRequest { request_id, namespace: call.namespace, name, size_bytes, from_snapshot };
    let created = call.caller.client.create_volume(request).await?;
    Ok((StatusCode::CREATED, Json(created.volume.unwrap_or_default().into())))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct VolumeList {
    volumes: Vec<Volume>,
    /// Empty on the last page.
    next_page_token: String,
}

/// List volumes, including homes and disks
#[cfg_attr(test, utoipa::path(get, path = "/v1/volumes", tag = "volumes", params(Namespace, PageQuery),
    responses((status = 200, body = VolumeList))))]
async fn list_volumes(call: Call<PageQuery>) -> Result<Json<VolumeList>, ApiError> {
    let request = v1::ListVolumesRequest {
        namespace: call.namespace_filter(),
        page_size: call.query.page_size,
        page_token: call.query.page_token.clone(),
        ..Default::default()
    };
    let page = if call.query.is_whole_list() {
        call.client().list_volumes(request).await?
    } else {
        call.client().list_volumes_page(request).await?
    };
    Ok(Json(VolumeList { volumes: convert_all(page.volumes), next_page_token: page.next_page_token }))
}

/// Get a volume
#[cfg_attr(test, utoipa::path(get, path = "/v1/volumes/{volume}", tag = "volumes", params(Namespace),
    responses((status = 200, body = Volume))))]
async fn get_volume(call: Call, Path(volume): Path<String>) -> Result<Json<Volume>, ApiError> {
    let found = call.client().get_volume(volume_ref(&call, volume), v1::ReadOptions::default()).await?;
    Ok(Json(found.volume.unwrap_or_default().into()))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct VolumeUpdate {
    /// A volume cannot shrink.
    size_bytes: u64,
}

/// Grow a volume that no running sandbox uses
#[cfg_attr(test, utoipa::path(patch, path = "/v1/volumes/{volume}", tag = "volumes", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Volume))))]
async fn resize_volume(
    call: Call,
    Path(volume): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(update): Json<VolumeUpdate>,
) -> Result<Json<Volume>, ApiError> {
    let r#ref = Some(volume_ref(&call, volume));
    let request = v1::ResizeVolumeRequest { request_id, r#ref, size_bytes: update.size_bytes };
    Ok(Json(call.client().resize_volume(request).await?.volume.unwrap_or_default().into()))
}

/// Delete a volume that no sandbox holds
#[cfg_attr(test, utoipa::path(delete, path = "/v1/volumes/{volume}", tag = "volumes", params(Namespace, IdempotencyKey),
    responses((status = 204))))]
async fn delete_volume(
    call: Call,
    Path(volume): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    let request = v1::DeleteVolumeRequest { request_id, r#ref: Some(volume_ref(&call, volume)) };
    call.client().delete_volume(request).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A named copy of a volume, from which volumes are created.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Snapshot {
    id: String,
    namespace: String,
    name: String,
    owner: Option<Owner>,
    /// The volume that it was taken from.
    volume: String,
    size_bytes: u64,
    create_time: Option<Time>,
    /// How many clones each agent keeps prepared.
    ready: u32,
    /// For a salvage snapshot, the agent whose copy it preserves.
    salvaged_from: String,
    /// That agent is still uploading it, so it cannot be used yet.
    uploading: bool,
}

impl From<v1::VolumeSnapshot> for Snapshot {
    fn from(wire: v1::VolumeSnapshot) -> Self {
        let v1::VolumeSnapshot {
            namespace, name, volume, size_bytes, ready, salvaged_from, uploading, ..
        } = wire;
        let id = wire.snapshot_id;
        let create_time = Time::from_nanos(wire.create_timestamp);
        let owner = wire.owner.map(Into::into);
        Self { id, namespace, name, owner, volume, size_bytes, create_time, ready, salvaged_from, uploading }
    }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"name": "golden", "volume": "data"}))))]
struct NewSnapshot {
    /// A DNS label.
    name: String,
    volume: String,
    /// How many clones each agent keeps prepared.
    #[cfg_attr(test, schema(maximum = 32))]
    ready: Option<u32>,
    /// Use the volume's newest checkpoint instead of waiting for a new one.
    #[serde(default)]
    from_last_checkpoint: bool,
}

/// Create a snapshot of a volume
///
/// Waits up to 30 minutes for the upload. Repeating the request is safe, so it needs no `Idempotency-Key`.
#[cfg_attr(test, utoipa::path(post, path = "/v1/snapshots", tag = "volumes", params(Namespace), responses(
    (status = 201, body = Snapshot),
    (status = 200, body = Snapshot, description = "This snapshot of this volume already exists."),
)))]
async fn create_snapshot(
    call: Call,
    Json(request): Json<NewSnapshot>,
) -> Result<(StatusCode, Json<Snapshot>), ApiError> {
    let NewSnapshot { name, volume, ready, from_last_checkpoint } = request;
    let volume = Some(volume_ref(&call, volume));
    let request = v1::CreateVolumeSnapshotRequest { volume, name, ready, from_last_checkpoint };
    let created = call.client().create_volume_snapshot(request).await?;
    let status = if created.existed { StatusCode::OK } else { StatusCode::CREATED };
    Ok((status, Json(created.snapshot.unwrap_or_default().into())))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SnapshotList {
    snapshots: Vec<Snapshot>,
    /// Empty on the last page.
    next_page_token: String,
}

/// List volume snapshots
#[cfg_attr(test, utoipa::path(get, path = "/v1/snapshots", tag = "volumes", params(Namespace, PageQuery),
    responses((status = 200, body = SnapshotList))))]
async fn list_snapshots(call: Call<PageQuery>) -> Result<Json<SnapshotList>, ApiError> {
    let request = v1::ListVolumeSnapshotsRequest {
        namespace: call.namespace_filter(),
        page_size: call.query.page_size,
        page_token: call.query.page_token.clone(),
        ..Default::default()
    };
    let page = if call.query.is_whole_list() {
        call.client().list_volume_snapshots(request).await?
    } else {
        call.client().list_volume_snapshots_page(request).await?
    };
    Ok(Json(SnapshotList { snapshots: convert_all(page.snapshots), next_page_token: page.next_page_token }))
}

/// Get a volume snapshot
#[cfg_attr(test, utoipa::path(get, path = "/v1/snapshots/{snapshot}", tag = "volumes", params(Namespace),
    responses((status = 200, body = Snapshot))))]
async fn get_snapshot(call: Call, Path(snapshot): Path<String>) -> Result<Json<Snapshot>, ApiError> {
    let message = format!("there is no snapshot {}/{snapshot}", call.namespace);
    let request =
        v1::ListVolumeSnapshotsRequest { namespace: call.namespace, name: snapshot, ..Default::default() };
    let found = call.caller.client.list_volume_snapshots(request).await?.snapshots.pop();
    Ok(Json(found.ok_or_else(|| ApiError::new(Reason::SnapshotNotFound, message))?.into()))
}

/// Delete a snapshot from which no existing volume was created
#[cfg_attr(test, utoipa::path(delete, path = "/v1/snapshots/{snapshot}", tag = "volumes", params(Namespace, IdempotencyKey),
    responses((status = 204))))]
async fn delete_snapshot(
    call: Call,
    Path(snapshot): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    let request = v1::DeleteVolumeSnapshotRequest { request_id, namespace: call.namespace, name: snapshot };
    call.caller.client.delete_volume_snapshot(request).await?;
    Ok(StatusCode::NO_CONTENT)
}
