//! Root images: an image's files as one read-only EROFS file system, which virtual machines boot from.
//!
//! A restored guest has blocks of its root image cached, so every agent must build the same bytes from the same image
//! ([`build`]). Built images are cached ([`cache`]).

mod build;
pub(super) mod cache;
mod error;
mod mount;
mod normalize;

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use containerd_api::services::snapshots::v1::{PrepareSnapshotRequest, RemoveSnapshotRequest};
use parking_lot::Mutex;
use sandkeeper_async::blocking;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use self::cache::{Cache, Key};
pub(crate) use self::error::RootImageError;
use self::mount::Snapshot;
use super::store::{Leased, Store};
use super::{ContainerdFault, Image, Images, lease_time, prepare_snapshot};

/// The root images of one agent. Clones share them.
#[derive(Clone, Debug)]
pub struct RootImages {
    images: Images,
    cache: Cache,
    tool: String,
    /// A lock for each root image that is being looked up or built.
    locks: Arc<Mutex<HashMap<Key, Weak<tokio::sync::Mutex<()>>>>>,
}

impl Images {
    /// Opens the root images in an agent's data directory, and removes the remains of interrupted builds.
    pub async fn root_images(&self, data_dir: &Path) -> Result<RootImages, RootImageError> {
        let dir = data_dir.join("root-images");
        let opened = blocking(move || -> Result<_, RootImageError> {
            let cache = Cache::open(dir)?;
            let tool = build::tool_version(&cache.workspace()?)?;
            Ok((cache, tool))
        });
        let (cache, tool) = opened.await?;
        self.0.root_images.get_or_init(|| cache.clone());
        Ok(RootImages { images: self.clone(), cache, tool, locks: Arc::default() })
    }
}

impl RootImages {
    /// The builder and its version, such as `erofs-1.5`. Another version may build different bytes.
    pub fn tool(&self) -> &str {
        &self.tool
    }

    /// Creates `link` as a hard link to the root image of `image`, which is built if necessary. Returns its digest.
    ///
    /// `link` must be in the agent's data directory. The root image is not evicted while the link exists.
    pub async fn link(&self, namespace: &str, image: &Image, link: &Path) -> Result<String, RootImageError> {
        let key = Key::new(&image.chain_id, &self.tool);
        let lock = self.lock(&key).await;
        let cache = self.cache.clone();
        let wanted = key.clone();
        let to = link.to_owned();
        if let Some(digest) = blocking(move || cache.link(&wanted, &to)).await? {
            return Ok(digest);
        }
        let inner = &self.images.0;
        let _slot = inner.unpacking.take(&inner.config.snapshotter, namespace).await;
        self.remove_obsolete().await?;
        let cache = self.cache.clone();
        let needed = self.size(image).await?;
        let reserve = inner.reserve;
        blocking(move || cache.make_space(needed, reserve)).await?;

        let cache = self.cache.clone();
        let link = link.to_owned();
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let name = image.name.clone();
        let build = |snapshot| {
            blocking(move || -> Result<_, RootImageError> {
                let _lock = lock;
                let workspace = cache.workspace()?;
                let digest = build::build(&snapshot, &workspace, &cancelled)?;
                workspace.commit(&key, &digest, &link)?;
                tracing::info!(image = %name, digest, "built a root image");
                Ok(digest)
            })
        };
        let store = match &inner.store {
            Store::Containerd(store) => store,
            Store::Local(store) => {
                let chain_id = image.chain_id.clone();
                return build(Snapshot::Local(store.run(move |store| store.layers(&chain_id)).await?)).await;
            }
        };
        // If the agent dies, the snapshot goes when the lease expires.
        let Leased { store, lease } = store.leased(lease_time(Some(build::TIMEOUT))).await?;
        let snapshotter = store.snapshotter.clone();
        let snapshot = format!("sandkeeper-root-{}", Uuid::new_v4());
        let request = PrepareSnapshotRequest {
            snapshotter: snapshotter.clone(),
            key: snapshot.clone(),
            parent: image.chain_id.clone(),
            labels: HashMap::new(),
        };
        let built = async {
            let prepared = prepare_snapshot(&store.client, request).await;
            let mounts = prepared.map_err(ContainerdFault::of("prepare a snapshot"))?.into_inner().mounts;
            build(Snapshot::Containerd(mounts)).await
        };
        let built = built.await;
        // If this fails, the end of the lease frees the snapshot.
        let _ = store.client.snapshots().remove(RemoveSnapshotRequest { snapshotter, key: snapshot }).await;
        lease.end().await;
        built
    }

    async fn lock(&self, key: &Key) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(key).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(key.clone(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// The size of the image's unpacked layers, in bytes.
    async fn size(&self, image: &Image) -> Result<u64, RootImageError> {
        let inner = &self.images.0;
        let mut bytes = 0;
        if let Some(resolved) = inner.read(&image.name, &image.digest).await? {
            for layer in &resolved.layers {
                bytes += inner.store.usage(&layer.chain_id).await?;
            }
        }
        Ok(bytes)
    }

    /// Removes the unused root images whose image is gone, or that another version of the tool has built.
    async fn remove_obsolete(&self) -> Result<(), RootImageError> {
        let cache = self.cache.clone();
        for key in blocking(move || cache.unused()).await? {
            let is_current = match key.chain_id(&self.tool) {
                Some("") => true,
                Some(chain_id) => self.images.0.store.is_unpacked(chain_id).await?,
                None => false,
            };
            if !is_current {
                let cache = self.cache.clone();
                blocking(move || cache.remove(&key)).await?;
            }
        }
        Ok(())
    }
}
