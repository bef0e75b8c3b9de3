//! Unpacks an image's layers into containerd snapshots.

use std::collections::HashMap;
use std::path::PathBuf;

use containerd_api::Client;
use containerd_api::services::diff::v1::ApplyRequest;
use containerd_api::services::snapshots::v1::{
    CommitSnapshotRequest, PrepareSnapshotRequest, PrepareSnapshotResponse, RemoveSnapshotRequest,
    StatSnapshotRequest, UsageRequest,
};
use containerd_api::types::Mount;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_async::blocking;
use sandkeeper_image_format::error::{ContainerdFault, is_response};
use tonic::{Code, Response, Status};
use uuid::Uuid;

use super::Store;
use crate::store::types::{Layer, UnpackError};

/// The action of containerd that fails if a layer is malformed.
pub const UNPACK: &str = "unpack a layer";

impl Store {
    /// Whether a fully unpacked snapshot exists.
    pub(crate) async fn is_unpacked(&self, chain_id: &str) -> Result<bool, ContainerdFault> {
        let request = StatSnapshotRequest { snapshotter: self.snapshotter.clone(), key: chain_id.to_owned() };
        match self.client.snapshots().stat(request).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::NotFound => Ok(false),
            Err(status) => Err(ContainerdFault::of("look up a snapshot")(status)),
        }
    }

    /// The disk usage of an unpacked layer, in bytes. 0 if it is missing.
    pub(crate) async fn usage(&self, chain_id: &str) -> Result<u64, ContainerdFault> {
        let request = UsageRequest { snapshotter: self.snapshotter.clone(), key: chain_id.to_owned() };
        match self.client.snapshots().usage(request).await {
            Ok(response) => Ok(response.into_inner().size.unsigned_abs()),
            Err(status) if status.code() == Code::NotFound => Ok(0),
            Err(status) => Err(ContainerdFault::of("get the size of a snapshot")(status)),
        }
    }

    pub(crate) async fn unpack_one(&self, layer: &Layer, below: &str) -> Result<(), UnpackError> {
        // A unique key per attempt avoids conflicts with leftovers, which containerd garbage-collects.
        let key = format!("sandkeeper-unpack-{} {}", Uuid::new_v4(), layer.chain_id);
        let applied = self.apply(layer, below, &key).await;
        if !matches!(applied, Ok(())) {
            let request = RemoveSnapshotRequest { snapshotter: self.snapshotter.clone(), key };
            // It may not exist. If removal fails, the end of the lease frees it.
            let _ = self.client.snapshots().remove(request).await;
        }
        applied
    }

    async fn apply(&self, layer: &Layer, below: &str, key: &str) -> Result<(), UnpackError> {
        let snapshotter = self.snapshotter.clone();
        let mut snapshots = self.client.snapshots();
        let request = PrepareSnapshotRequest {
            snapshotter: snapshotter.clone(),
            key: key.to_owned(),
            parent: below.to_owned(),
            labels: HashMap::new(),
        };
        let prepared = prepare_snapshot(&self.client, request).await;
        let prepared = prepared.map_err(ContainerdFault::of("prepare a snapshot"))?;
        let mounts = prepared.into_inner().mounts;
        let directory = writable_layer(&mounts);
        let request = ApplyRequest { diff: Some(layer.blob.clone()), mounts, ..ApplyRequest::default() };
        let applied = self.client.diff().apply(request).await.map_err(unpack_error)?.into_inner().applied;
        layer.verify(&applied.unwrap_or_default().digest)?;
        if self.ids == IdMap::Shifted {
            let shifted = blocking(move || IdMap::Shifted.convert(&directory.unwrap_or_default())).await;
            let failed = ContainerdFault::of("prepare a layer for a user namespace");
            shifted.map_err(|error| failed(Status::internal(error.to_string())))?;
        }
        let commit = CommitSnapshotRequest {
            snapshotter,
            name: layer.chain_id.clone(),
            key: key.to_owned(),
            labels: HashMap::new(),
        };
        match snapshots.commit(commit).await {
            Ok(_) => Ok(()),
            // Another program has unpacked the same layer meanwhile, so ours is redundant.
            Err(status) if status.code() == Code::AlreadyExists => {
                let request =
                    RemoveSnapshotRequest { snapshotter: self.snapshotter.clone(), key: key.to_owned() };
                let removed = snapshots.remove(request).await;
                Ok(removed.map(drop).map_err(ContainerdFault::of("remove a snapshot"))?)
            }
            Err(status) => Err(ContainerdFault::of("commit a snapshot")(status).into()),
        }
    }
}

/// Prepares a snapshot, with one retry.
///
/// A containerd that was killed during this call leaves a conflicting directory, which the failing call removes. A call
/// without a response is not retried, because it may have created the snapshot.
pub async fn prepare_snapshot(
    client: &Client,
    request: PrepareSnapshotRequest,
) -> Result<Response<PrepareSnapshotResponse>, Status> {
    let mut snapshots = client.snapshots();
    match snapshots.prepare(request.clone()).await {
        Ok(prepared) => Ok(prepared),
        Err(status) if is_response(&status) => snapshots.prepare(request).await,
        no_response => no_response,
    }
}

/// The directory that receives the changes to an active snapshot of the overlayfs snapshotter.
pub fn writable_layer(mounts: &[Mount]) -> Option<PathBuf> {
    match mounts {
        // A snapshot without a parent needs no overlay.
        [mount] if mount.r#type == "bind" => Some(PathBuf::from(&mount.source)),
        [mount] => {
            mount.options.iter().find_map(|option| option.strip_prefix("upperdir=")).map(PathBuf::from)
        }
        _ => None,
    }
}

fn unpack_error(status: Status) -> UnpackError {
    ContainerdFault::of(UNPACK)(status).into()
}
