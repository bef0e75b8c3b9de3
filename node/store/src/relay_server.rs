//! Serves the requests of an agent that has no access to the store, as far as its [`Rights`] allow.
//!
//! The right to read a checkpoint extends to the packs that its manifest names. A new manifest may therefore name only
//! the packs of its own upload and of its parent. Nothing is listed, replaced or deleted.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::backend::buffers::Pool;
use crate::checkpoint::{CheckpointRef, Target};
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::envelope;
use crate::formats::label::{self, Label};
use crate::formats::manifest::{Geometry, Manifest, Pack};
use crate::formats::names::{ObjectId, ObjectName};
use crate::relay::MAX_NAMES;
use crate::relay_budget::Budget;
use crate::store::{Store, locate};
use crate::verify::Verifier;

/// The size of a buffer, which holds a usual pack.
const BUFFER_BYTES: usize = 5 << 20;
/// The most manifests that are decoded at a time.
const CONCURRENT_MANIFESTS: usize = 4;
/// The cache is emptied at this many packs, which take 24 MiB, or at this many manifests.
const MAX_CACHED_PACKS: usize = 1 << 19;
const MAX_CACHED_MANIFESTS: usize = 1_024;

/// What the caller of one request may do.
pub trait Rights: Sync {
    /// Its id.
    fn agent(&self) -> &str;
    /// The checkpoint that it may read.
    fn readable(&self) -> Option<&CheckpointRef>;
    /// Whether this is one of its open uploads.
    fn may_write(&self, upload: Target) -> bool;
    /// The size of the image of an open upload.
    fn image_bytes(&self, upload: Target) -> u64;
    /// The checkpoint whose packs an open upload may share.
    fn parent(&self, upload: Target) -> Option<CheckpointRef>;
    /// Whether a label names the volume of an open upload.
    fn may_label(&self, upload: Target, label: &Label) -> bool;
}

/// What the relayed requests of a node share. The caller bounds their number, with [`Self::buffers_for`].
pub struct RelayServer {
    buffers: Pool,
    budget: Mutex<Budget>,
    decoders: Arc<Semaphore>,
    /// The sorted packs of recently read manifests.
    packs: Mutex<HashMap<CheckpointRef, Arc<[Pack]>>>,
}

impl Default for RelayServer {
    fn default() -> Self {
        Self {
            buffers: Pool::unlimited(BUFFER_BYTES),
            budget: Mutex::default(),
            decoders: Arc::new(Semaphore::new(CONCURRENT_MANIFESTS)),
            packs: Mutex::default(),
        }
    }
}

impl RelayServer {
    /// The memory that a transfer takes, in buffers of 5 MiB. Fails if no transfer may have this size.
    pub fn buffers_for(bytes: u64) -> Result<usize, Error> {
        if !(1..=envelope::MAX_BYTES as u64).contains(&bytes) {
            return Err(Error::Invalid(format!("a transfer has from 1 byte to 32 MiB, not {bytes} bytes")));
        }
        Ok((bytes as usize).div_ceil(BUFFER_BYTES))
    }

    /// Verifies a manifest, and the sizes of its packs.
    pub async fn check(&self, store: &Store, checkpoint: &CheckpointRef) -> Result<(), Error> {
        self.packs.lock().remove(checkpoint);
        let packs = self.packs_of(store, checkpoint).await?.to_vec();
        let manifest = Manifest { packs, ..Manifest::blank(Geometry::new(0)?) };
        Verifier::new(store).check_manifest(locate(checkpoint)?.cluster, &manifest).await
    }

    /// The sizes of those objects that exist.
    pub async fn sizes(
        &self,
        store: &Store,
        rights: &dyn Rights,
        names: &[String],
    ) -> Result<BTreeMap<String, u64>, Error> {
        if names.len() > MAX_NAMES {
            return Err(Error::Invalid(format!("a request has at most {MAX_NAMES} names")));
        }
        let mut by_cluster = BTreeMap::<Uuid, Vec<ObjectId>>::new();
        for name in names {
            let ObjectName { cluster, id } = parse(name)?;
            if !rights.may_write(upload_of(cluster, id)) {
                self.require_readable(store, rights, name).await?;
            }
            by_cluster.entry(cluster).or_default().push(id);
        }
        let mut sizes = BTreeMap::new();
        for (cluster, ids) in by_cluster {
            // A listing also finds objects that were not asked for.
            let found = store.sizes(cluster, ids.clone()).await?;
            sizes.extend(
                ids.iter().filter_map(|id| Some((id.name(cluster), *found.get(&id.in_cluster(cluster))?))),
            );
        }
        Ok(sizes)
    }

    /// Reads a part of an object.
    pub async fn read(
        &self,
        store: &Store,
        rights: &dyn Rights,
        name: &str,
        offset: u64,
        length: u64,
    ) -> Result<Bytes, Error> {
        Self::buffers_for(length)?;
        let end =
            offset.checked_add(length).ok_or_else(|| Error::Invalid("the offset is too large".to_owned()))?;
        self.require_readable(store, rights, name).await?;
        let mut buffer = self.buffers.take().await?;
        buffer.bytes.reserve_exact(length as usize);
        store.backend.get_range_into(buffer, name, offset..end).await.map(Bytes::from_owner)
    }

    /// Collects the data for [`Self::create`], which must have exactly `size` bytes.
    pub async fn receive(
        &self,
        size: u64,
        mut chunks: BoxStream<'_, Result<Bytes, Error>>,
    ) -> Result<Bytes, Error> {
        Self::buffers_for(size)?;
        let mismatch = || Error::Invalid(format!("the data does not have the declared size of {size} bytes"));
        let mut buffer = self.buffers.take().await?;
        buffer.bytes.reserve_exact(size as usize);
        while let Some(chunk) = chunks.try_next().await? {
            if (buffer.bytes.len() + chunk.len()) as u64 > size {
                return Err(mismatch());
            }
            buffer.bytes.extend_from_slice(&chunk);
        }
        if buffer.bytes.len() as u64 == size { Ok(Bytes::from_owner(buffer)) } else { Err(mismatch()) }
    }

    /// Creates an object. It succeeds if the object has this content already, so that a request can be repeated.
    pub async fn create(
        &self,
        store: &Store,
        rights: &dyn Rights,
        name: &str,
        data: Bytes,
    ) -> Result<(), Error> {
        let ObjectName { cluster, id } = parse(name)?;
        let upload = upload_of(cluster, id);
        if !rights.may_write(upload) {
            return Err(Error::Denied(format!("{name} is not in an open upload of this agent")));
        }
        self.budget.lock().check(rights.agent(), upload, rights.image_bytes(upload), Instant::now())?;
        if id.pack.is_none() {
            self.require_own_packs(store, cluster, id, rights.parent(upload), data.clone()).await?;
        } else if id == id.label()
            && (data.len() > label::MAX_BYTES
                || !Label::decode(&data).is_ok_and(|label| rights.may_label(upload, &label)))
        {
            return Err(Error::Denied(format!("{name} is not a label of the upload's volume")));
        }
        if store.backend.put_new(name, data.clone()).await? {
            self.budget.lock().charge(rights.agent(), upload, data.len() as u64);
            return Ok(());
        }
        // The object exists. A repeated request succeeds, and is not charged again.
        let in_progress = || store.backend.unavailable(format!("another request is writing {name}"));
        let size = store.backend.size(name).await?.ok_or_else(in_progress)?;
        if size == data.len() as u64 && store.backend.get_range(name, 0..size).await?.bytes[..] == data[..] {
            return Ok(());
        }
        Err(Error::Denied(format!("{name} exists, and cannot be replaced")))
    }

    async fn require_readable(&self, store: &Store, rights: &dyn Rights, name: &str) -> Result<(), Error> {
        let ObjectName { cluster, id } = parse(name)?;
        if let Some(checkpoint) = rights.readable()
            && locate(checkpoint)?.cluster == cluster
            && (checkpoint.name == name || contains(&self.packs_of(store, checkpoint).await?, id))
        {
            return Ok(());
        }
        Err(Error::Denied(format!("{name} is not part of a checkpoint that this agent may read")))
    }

    /// Fails if the manifest `id` names a pack that belongs neither to its upload nor to its parent.
    async fn require_own_packs(
        &self,
        store: &Store,
        cluster: Uuid,
        id: ObjectId,
        parent: Option<CheckpointRef>,
        data: Bytes,
    ) -> Result<(), Error> {
        let permit = self.decoders.clone().acquire_owned().await.map_err(|_| Error::Shutdown)?;
        let mut shared = blocking_or_shutdown(move || {
            let _permit = permit;
            let invalid = |reason| Error::Invalid(format!("the manifest is invalid: {reason}"));
            Ok(Manifest::decode(&data).map_err(invalid)?.packs)
        })
        .await?;
        shared.retain(|pack| upload_of(cluster, pack.id) != upload_of(cluster, id));
        // An upload that shares nothing must succeed with a damaged parent.
        let inherited: Arc<[Pack]> = match parent {
            Some(parent) if !shared.is_empty() && locate(&parent)?.cluster == cluster => {
                self.packs_of(store, &parent).await?
            }
            _ => Arc::default(),
        };
        match shared.iter().find(|pack| !contains(&inherited, pack.id)) {
            None => Ok(()),
            Some(pack) => Err(Error::Denied(format!(
                "the manifest names {}, which belongs neither to its upload nor to its parent",
                pack.id.name(cluster)
            ))),
        }
    }

    async fn packs_of(&self, store: &Store, checkpoint: &CheckpointRef) -> Result<Arc<[Pack]>, Error> {
        let cached = self.packs.lock().get(checkpoint).cloned();
        if let Some(packs) = cached {
            return Ok(packs);
        }
        let _permit = self.decoders.acquire().await.map_err(|_| Error::Shutdown)?;
        let mut packs = store.read_manifest(checkpoint).await?.packs;
        let packs = blocking_or_shutdown(move || {
            packs.sort_unstable_by_key(|pack| pack.id);
            Ok(Arc::<[Pack]>::from(packs))
        })
        .await?;
        let mut cache = self.packs.lock();
        if cache.len() >= MAX_CACHED_MANIFESTS
            || cache.values().map(|packs| packs.len()).sum::<usize>() >= MAX_CACHED_PACKS
        {
            cache.clear();
        }
        cache.insert(checkpoint.clone(), packs.clone());
        Ok(packs)
    }
}

fn contains(sorted: &[Pack], id: ObjectId) -> bool {
    sorted.binary_search_by_key(&id, |pack| pack.id).is_ok()
}

fn upload_of(cluster: Uuid, id: ObjectId) -> Target {
    Target { cluster, owner: id.owner, sequence: id.sequence }
}

fn parse(name: &str) -> Result<ObjectName, Error> {
    ObjectName::parse(name).ok_or_else(|| Error::Denied("only the objects of volumes are relayed".to_owned()))
}
