//! The items of a catalog, and the events that change them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use super::build::{Build, BuildResult};
use super::index::ImageIndex;
use crate::image_name::{BlobDigest, ImageContent, ImageName};
use crate::values::ids::Label;

/// An item of a namespace's catalog. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Item {
    /// A blob that is being written. The store's garbage collection spares its objects.
    Upload {
        /// See [`StoredBlob::object`].
        object: Uuid,
        /// What it counts towards the quota.
        reserved_bytes: u64,
    },
    /// A verified blob.
    Blob(StoredBlob),
    /// A second name of a blob. It does not keep the blob.
    Alias(SmolStr, BlobDigest),
    /// An image whose blobs all exist.
    Image(Arc<ImageContent>),
    /// A name of an image.
    Tag(ImageName, BlobDigest),
    /// A name of an image that all namespaces can use. No two catalogs have the same one.
    SharedTag(ImageName, BlobDigest),
    /// A build.
    Build(Arc<Build>),
    /// The index of an image.
    Index(Arc<ImageIndex>),
}

/// Identifies an [`Item`] within its catalog. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants are those of Item")]
pub enum ItemKey {
    Upload(Uuid),
    Blob(BlobDigest),
    Alias(SmolStr),
    Image(BlobDigest),
    Tag(ImageName),
    SharedTag(ImageName),
    Build(Uuid),
    Index(BlobDigest),
}

/// Where a blob is in the volume store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredBlob {
    /// The digest of its content.
    pub digest: BlobDigest,
    /// Its size.
    pub size_bytes: u64,
    /// The cluster under whose id it is stored. It differs from the current one after a restore.
    pub cluster: Uuid,
    /// Names its objects. It is random and never reused.
    pub object: Uuid,
    /// Whether it is in use.
    pub state: BlobState,
}

/// See [`StoredBlob`]. Variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BlobState {
    /// It counts towards the quota.
    Live,
    /// Its last image or build is gone, so it no longer counts. It stays for a push that has already skipped it.
    Released,
    /// A download has found it missing or corrupt. The next push of it replaces it.
    Damaged,
    /// It belongs to an index. Nobody has asked for that, so it does not count towards the quota.
    OfIndex,
}

impl Item {
    pub(crate) fn key(&self) -> ItemKey {
        match self {
            Self::Upload { object, .. } => ItemKey::Upload(*object),
            Self::Blob(blob) => ItemKey::Blob(blob.digest),
            Self::Alias(name, _) => ItemKey::Alias(name.clone()),
            Self::Image(image) => ItemKey::Image(image.digest),
            Self::Tag(name, _) => ItemKey::Tag(name.clone()),
            Self::SharedTag(name, _) => ItemKey::SharedTag(name.clone()),
            Self::Build(build) => ItemKey::Build(build.id),
            Self::Index(index) => ItemKey::Index(index.image),
        }
    }

    /// What it counts towards the storage quota.
    pub(crate) fn charged_bytes(&self) -> u64 {
        match self {
            Self::Upload { reserved_bytes, .. } => *reserved_bytes,
            Self::Blob(blob) if blob.state == BlobState::Live => blob.size_bytes,
            _ => 0,
        }
    }

    /// Its size, if it is a released blob.
    pub(crate) fn released_bytes(&self) -> u64 {
        match self {
            Self::Blob(blob) if blob.state == BlobState::Released => blob.size_bytes,
            _ => 0,
        }
    }

    /// About how much memory it takes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let variable = match self {
            Self::Upload { .. } | Self::Blob(_) => 0,
            Self::Alias(name, _) => name.len(),
            Self::Image(image) => size_of_val(&image.blobs[..]),
            Self::Tag(name, _) | Self::SharedTag(name, _) => name.bytes(),
            Self::Build(build) => build.bytes(),
            Self::Index(index) => index.bytes(),
        };
        256 + variable as u64
    }
}

/// An event about a namespace's catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogEvent {
    /// The namespace.
    pub namespace: Label,
    /// What happened.
    pub change: CatalogChange,
}

/// See [`CatalogEvent`]. Each change sets the time of the items that it leaves. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CatalogChange {
    /// An item was added or replaced. A blob closes its upload.
    Put(Item),
    /// Items were used. Released blobs are live again.
    Kept(Vec<ItemKey>),
    /// Live blobs were released.
    Released(Vec<BlobDigest>),
    /// Items were removed.
    Removed(Vec<ItemKey>),
    /// A build has a result. Its input is dropped, and its sandbox expires.
    BuildFinished(Uuid, BuildResult),
}

impl CatalogChange {
    pub(crate) fn is_about_index(&self) -> bool {
        match self {
            Self::Put(item) => {
                matches!(item, Item::Index(_) | Item::Blob(StoredBlob { state: BlobState::OfIndex, .. }))
            }
            Self::Kept(keys) | Self::Removed(keys) => keys.iter().any(|key| matches!(key, ItemKey::Index(_))),
            Self::Released(_) | Self::BuildFinished(..) => false,
        }
    }
}
