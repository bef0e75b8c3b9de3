//! Writes a blob to the volume store, verifies it, and records it.

use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use sandkeeper_proto::Reason;
use sandkeeper_statemachine::{Actor, BlobAction, BlobDigest, CatalogAction, UPLOAD_LEASE};
use sandkeeper_store::{BlobPart, BlobRef, Store};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};
use tonic::Status;
use uuid::Uuid;

use super::{IDLE_TIMEOUT, store_unavailable};
use crate::services::Api;
use crate::services::call::DEFAULT_DEADLINE;
use crate::services::convert::image::NewBlob;
use crate::services::status::{Problem, shutting_down};

/// The parts that one upload writes at a time.
const CONCURRENT_PARTS: usize = 3;
/// An upload of unknown size is checked against the quota whenever it has grown by this much.
const QUOTA_STEP: u64 = 16 << 20;
const RENEWAL: Duration = Duration::from_nanos(UPLOAD_LEASE as u64 / 5);

/// The content of a blob.
pub(super) type Content = BoxStream<'static, Result<Bytes, Status>>;

/// A blob that is stored and recorded.
pub(super) struct Uploaded {
    pub digest: BlobDigest,
    pub size_bytes: u64,
}

impl Api {
    /// Stores a blob and records it.
    pub(super) async fn upload(
        &self,
        actor: Actor,
        new: NewBlob,
        content: Content,
    ) -> Result<Uploaded, Status> {
        let permit = self.begin_transfer(&new.namespace).await?;
        let upload = Upload { api: self.clone(), actor, new, object: Uuid::new_v4() };
        // The task releases the reserved quota even if the caller disconnects.
        let task = self.inner.tasks.spawn(async move {
            upload.reserve(upload.new.size.unwrap_or(0), false).await?;
            let stored = upload.api.unless_stopped(Box::pin(upload.store(content))).await?;
            drop(permit);
            if stored.is_err() {
                // Otherwise the upload expires.
                let _ = upload.submit(BlobAction::Abort(upload.object)).await;
            }
            stored
        });
        task.await.map_err(|_| shutting_down())?
    }
}

struct Upload {
    api: Api,
    actor: Actor,
    new: NewBlob,
    object: Uuid,
}

impl Upload {
    async fn submit(&self, action: BlobAction) -> Result<(), Status> {
        self.api.change_catalog(&self.actor, &self.new.namespace, CatalogAction::Blob(action)).await
    }

    async fn reserve(&self, bytes: u64, renew: bool) -> Result<(), Status> {
        let bytes = if self.new.is_for_index { 0 } else { bytes };
        self.submit(BlobAction::Reserve { object: self.object, bytes, renew }).await
    }

    async fn store(&self, mut content: Content) -> Result<Uploaded, Status> {
        // The store cannot be replaced while the upload is open.
        let state = self.api.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state;
        let blob = BlobRef { cluster: state.cluster().map_or_default(|cluster| cluster.id), id: self.object };
        let mut writer = Writer::new(self.api.blob_store(&state).await?, blob).await?;
        drop(state);
        let mut size = 0;
        let mut reserved = self.new.size.unwrap_or(0);
        let mut renewed = Instant::now();
        let stalled = |_| Status::deadline_exceeded(format!("the upload sent no data for {IDLE_TIMEOUT:?}"));
        while let Some(data) = timeout(IDLE_TIMEOUT, content.try_next()).await.map_err(stalled)?? {
            size += data.len() as u64;
            if let Some(stated) = self.new.size.filter(|stated| size > *stated) {
                return Err(mismatch(format!("the blob is larger than its stated size of {stated} bytes")));
            }
            if size >= reserved + QUOTA_STEP || renewed.elapsed() >= RENEWAL {
                reserved = reserved.max(size);
                renewed = Instant::now();
                self.reserve(reserved, true).await?;
            }
            writer.write(&data).await?;
        }
        if let Some(stated) = self.new.size.filter(|stated| size < *stated) {
            return Err(mismatch(format!(
                "the blob has {size} bytes, but its stated size is {stated} bytes"
            )));
        }
        let digest = writer.finish().await?;
        if let Some(stated) = self.new.digest.filter(|stated| digest != *stated) {
            return Err(mismatch(format!(
                "the blob's digest is {digest}, but its stated digest is {stated}"
            )));
        }
        let object = self.object;
        let commit = if self.new.is_for_index {
            BlobAction::CommitIndex { object, digest, bytes: size }
        } else {
            BlobAction::Commit { object, digest, bytes: size, alias: self.new.alias.clone() }
        };
        self.submit(commit).await?;
        Ok(Uploaded { digest, size_bytes: size })
    }
}

fn mismatch(message: String) -> Status {
    Problem::new(Reason::BlobMismatch, message).status()
}

/// Cuts a blob into parts, and hashes it.
struct Writer {
    store: Store,
    blob: BlobRef,
    hash: Context,
    part: BlobPart,
    number: u64,
    writes: JoinSet<Result<(), sandkeeper_store::Error>>,
}

impl Writer {
    async fn new(store: Store, blob: BlobRef) -> Result<Self, Status> {
        let part = store.new_blob_part().await.map_err(store_unavailable)?;
        Ok(Self { store, blob, hash: Context::new(&SHA256), part, number: 0, writes: JoinSet::new() })
    }

    async fn write(&mut self, data: &[u8]) -> Result<(), Status> {
        let mut rest = self.part.fill(data);
        while !rest.is_empty() {
            self.start_write().await?;
            rest = self.part.fill(rest);
        }
        Ok(())
    }

    async fn start_write(&mut self) -> Result<(), Status> {
        let next = self.store.new_blob_part().await.map_err(store_unavailable)?;
        let part = std::mem::replace(&mut self.part, next);
        let mut hash = self.hash.clone();
        let hashed = spawn_blocking(move || {
            hash.update(part.as_ref());
            (part, hash)
        });
        let (part, hash) = hashed.await.map_err(|_| shutting_down())?;
        self.wait_for_writes(CONCURRENT_PARTS - 1).await?;
        let store = self.store.clone();
        let blob = self.blob;
        let number = self.number;
        self.writes.spawn(async move { store.write_blob_part(blob, number, part).await });
        self.hash = hash;
        self.number = number + 1;
        Ok(())
    }

    async fn wait_for_writes(&mut self, remaining: usize) -> Result<(), Status> {
        while self.writes.len() > remaining
            && let Some(written) = self.writes.join_next().await
        {
            written.map_err(|_| shutting_down())?.map_err(store_unavailable)?;
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<BlobDigest, Status> {
        if !self.part.as_ref().is_empty() {
            self.start_write().await?;
        }
        self.wait_for_writes(0).await?;
        let mut digest = BlobDigest::default();
        digest.0.copy_from_slice(self.hash.finish().as_ref());
        Ok(digest)
    }
}
