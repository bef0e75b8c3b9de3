//! Where names, blobs and unpacked layers are kept: in containerd, or in a directory of the agent.

pub(super) mod containerd;
pub(super) mod local;
mod types;
mod writer;

use std::collections::HashMap;
use std::path::PathBuf;

use containerd_api::services::images::v1::Image as Record;
use containerd_api::types::Descriptor;
use jiff::SignedDuration;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_image_format::error::ImageError;
use sandkeeper_image_format::manifest::{self, Document};
use sandkeeper_image_format::name::ImageName;
use sandkeeper_image_format::progress::{Progress, Stage};
use uuid::Uuid;

pub(super) use self::types::{
    Committed, Expected, Layer, Leased, Opened, UnpackError, evictable_labels, is_evictable, updated,
};
use self::writer::Writer;
use super::scope::Scope;
use super::slots::Slots;

/// An image store.
#[derive(Clone, Debug)]
pub(super) enum Store {
    Containerd(containerd::Store),
    Local(local::Store),
}

/// Defines methods that both stores have, with one text argument.
macro_rules! lookups {
    ($($(#[$doc:meta])* fn $name:ident($key:ident) -> $result:ty;)*) => {$(
        $(#[$doc])*
        pub(super) async fn $name(&self, $key: &str) -> Result<$result, ImageError> {
            match self {
                Self::Containerd(store) => Ok(store.$name($key).await?),
                Self::Local(store) => {
                    let key = $key.to_owned();
                    store.run(move |store| store.$name(&key)).await
                }
            }
        }
    )*};
}

impl Store {
    lookups! {
        /// The descriptor that a name points to.
        fn target(name) -> Option<Descriptor>;
        /// Deletes a name and its unshared content. `false`: it did not exist.
        fn remove_name(name) -> bool;
        /// The size of a blob in bytes, if it exists.
        fn size(digest) -> Option<u64>;
        /// Reads a small blob, if it exists.
        fn document(digest) -> Option<Vec<u8>>;
        /// The bytes written of a partial blob.
        fn written(reference) -> i64;
        /// Whether a layer and all below it are unpacked.
        fn is_unpacked(chain_id) -> bool;
        /// The disk usage of an unpacked layer, in bytes. 0 if it is missing.
        fn usage(chain_id) -> u64;
    }

    /// A handle to this store that reads and writes the blobs of `scope`.
    pub(super) fn scoped(&self, scope: Scope) -> Self {
        match self {
            Self::Containerd(store) => Self::Containerd(containerd::Store { scope, ..store.clone() }),
            Self::Local(store) => Self::Local(store.scoped(scope)),
        }
    }

    /// A handle to this store that sees the blobs that the image `name` may use.
    pub(super) fn for_image(&self, name: &ImageName) -> Self {
        self.scoped(Scope::for_image(name))
    }

    /// Discards a blob whose commit has failed. The local store has done that already.
    pub(super) async fn abort(&self, reference: &str) -> Result<(), ImageError> {
        match self {
            Self::Containerd(store) => Ok(store.abort(reference).await?),
            Self::Local(_) => Ok(()),
        }
    }

    /// All names, or those that point to `digest`.
    pub(super) async fn records(&self, digest: Option<&str>) -> Result<Vec<Record>, ImageError> {
        match self {
            Self::Containerd(store) => Ok(store.records(digest).await?),
            Self::Local(store) => {
                let digest = digest.map(str::to_owned);
                store.run(move |store| store.records(digest.as_deref())).await
            }
        }
    }

    /// Points a name to `target`, with these labels.
    pub(super) async fn set_name(
        &self,
        name: &str,
        target: &Descriptor,
        labels: HashMap<String, String>,
    ) -> Result<(), ImageError> {
        match self {
            Self::Containerd(store) => Ok(store.set_name(name, target, labels).await?),
            Self::Local(store) => {
                let name = name.to_owned();
                let target = target.clone();
                store.run(move |store| store.set_name(name, target, is_evictable(&labels))).await
            }
        }
    }

    /// The names of the images that containers use.
    pub(super) async fn in_use(&self) -> Result<Vec<String>, ImageError> {
        match self {
            Self::Containerd(store) => Ok(store.in_use().await?),
            Self::Local(store) => store.run(local::Store::in_use).await,
        }
    }

    /// The directory of the unpacked layers, if it is known.
    pub(super) async fn directory(&self) -> Result<Option<PathBuf>, ImageError> {
        match self {
            Self::Containerd(store) => Ok(store.directory().await?),
            Self::Local(store) => Ok(Some(store.directory().to_owned())),
        }
    }

    /// Tells containerd's garbage collector what a blob references. The local store reads the blobs instead.
    pub(super) async fn label(
        &self,
        digest: &str,
        labels: HashMap<String, String>,
    ) -> Result<(), ImageError> {
        match self {
            Self::Containerd(store) => Ok(store.label(digest, labels).await?),
            Self::Local(_) => Ok(()),
        }
    }

    /// Opens the blob that is written under the name `reference`.
    pub(super) async fn writer(
        &self,
        reference: &str,
        expected: Expected,
    ) -> Result<Opened<Writer>, ImageError> {
        Ok(match self {
            Self::Containerd(store) => {
                containerd::Writer::open(store, reference, expected).await?.map(Writer::Containerd)
            }
            Self::Local(store) => local::Writer::open(store, reference, expected).await?.map(Writer::Local),
        })
    }

    /// Stores an index or a manifest, and protects everything that it references.
    pub(super) async fn write_document(
        &self,
        document: &Document,
        digest: &str,
        bytes: &[u8],
    ) -> Result<Descriptor, ImageError> {
        let size = bytes.len() as u64;
        // A unique reference is quicker than waiting for another writer.
        let reference = format!("sandkeeper-{}-{digest}", Uuid::new_v4());
        let expected = Expected { digest: digest.to_owned(), size };
        if let Opened::Writer(mut writer) = self.writer(&reference, expected).await? {
            // A blob that another containerd namespace has appears already written.
            writer.write(&bytes[writer.offset().min(size) as usize..]).await?;
            if let Committed::Mismatch(why) = writer.commit().await? {
                return Err(ImageError::Interrupted { name: digest.to_owned(), why });
            }
        }
        self.label(digest, document.labels()).await?;
        let media_type = document.media_type().to_string();
        Ok(Descriptor {
            media_type,
            digest: digest.to_owned(),
            size: size.cast_signed(),
            ..Descriptor::default()
        })
    }

    /// Appends the id map to the name of a layer or of its label. Each map gives the files other owners, so it has its
    /// own *variant* of every layer.
    pub(super) fn variant(&self, name: String) -> String {
        let (Self::Containerd(containerd::Store { ids, .. }) | Self::Local(local::Store { ids, .. })) = self;
        match ids {
            IdMap::Identity => name,
            // Layers named `/userns` have a smaller range of owners.
            IdMap::Shifted => name + "/userns2",
            IdMap::Rootless(count) => format!("{name}/rootless{count}"),
        }
    }

    /// Whether a layer is unpacked. If it is, the lease protects it and those below it from now on.
    pub(super) async fn lease_layer(&self, chain_id: &str) -> Result<bool, ImageError> {
        match self {
            Self::Containerd(store) => Ok(store.lease_layer(chain_id).await?),
            Self::Local(_) => self.is_unpacked(chain_id).await,
        }
    }

    /// Unpacks the missing layers, lowest first. Only the store's lease protects them.
    ///
    /// `locks` has one slot for each layer. A caller waits while another unpacks the same layer, and takes over if that
    /// one fails or is cancelled.
    pub(super) async fn unpack_layers(
        &self,
        layers: &[Layer],
        locks: &Slots,
        progress: &Progress,
    ) -> Result<(), UnpackError> {
        let mut present = layers.len();
        while present > 0 && !self.is_unpacked(&layers[present - 1].chain_id).await? {
            present -= 1;
        }
        for (number, layer) in layers.iter().enumerate().skip(present) {
            progress.set(Stage::Unpacking { done: number, layers: layers.len() });
            // The key includes the blob, so an image that only claims to have this layer delays nobody.
            let key = format!("{} {}", layer.chain_id, layer.blob.digest);
            let _lock = locks.take(&key, "").await;
            if self.lease_layer(&layer.chain_id).await? {
                continue;
            }
            let below = if number == 0 { "" } else { &layers[number - 1].chain_id };
            match self {
                Self::Containerd(store) => store.unpack_one(layer, below).await?,
                Self::Local(store) => store.unpack_one(layer, below).await?,
            }
        }
        Ok(())
    }

    /// Unpacks all layers of the image with the configuration `config`.
    pub(super) async fn unpack(
        &self,
        config: &str,
        layers: &[Layer],
        locks: &Slots,
        progress: &Progress,
    ) -> Result<(), UnpackError> {
        self.unpack_layers(layers, locks, progress).await?;
        if let Self::Containerd(store) = self {
            // From now on the name also protects the layers.
            let top = layers.last().map_or("", |layer| &layer.chain_id);
            let (label, snapshot) = manifest::snapshot_label(&store.snapshotter, top);
            store
                .label(config, HashMap::from([(self.variant(store.scope.append(&label, '/')), snapshot)]))
                .await?;
        }
        Ok(())
    }

    /// A store whose lease protects everything that it creates or finds. containerd's lease expires after `limit`.
    pub(super) async fn leased(&self, limit: SignedDuration) -> Result<Leased<Self, Lease>, ImageError> {
        Ok(match self {
            Self::Containerd(store) => {
                let Leased { store, lease } = store.leased(limit).await?;
                Leased { store: Self::Containerd(store), lease: Lease::Containerd(lease) }
            }
            Self::Local(store) => {
                let store = store.run(local::Store::leased).await?;
                Leased { store: Self::Local(store.clone()), lease: Lease::Local(store) }
            }
        })
    }
}

/// Protects content from garbage collection. If it is dropped, the content stays a while for the next attempt.
#[derive(Debug)]
#[must_use]
pub(super) enum Lease {
    Containerd(containerd::Lease),
    Local(local::Store),
}

impl Lease {
    /// Ends the protection.
    pub(super) async fn end(self) {
        match self {
            Self::Containerd(lease) => lease.end().await,
            Self::Local(store) => {
                if let Err(error) = store.run(local::Store::end_lease).await {
                    tracing::warn!(%error, "cannot remove unused image content; will retry");
                }
            }
        }
    }
}
