//! Blobs, cluster images and builds: their names, records, events and limits.
//!
//! Each namespace has a *catalog* of [`Item`]s. A tag refers to an image, and an image or build to blobs, always within
//! one catalog. Garbage collection removes what nothing refers to.

mod build;
mod index;
mod item;

use sandkeeper_vocabulary::nanos::{DAY, HOUR, MINUTE};

pub(crate) use self::build::repository_of;
pub use self::build::{Build, BuildFailure, BuildInput, BuildProgress, BuildResult};
pub use self::index::{ImageIndex, IndexProgress, LayerIndex};
pub use self::item::{BlobState, CatalogChange, CatalogEvent, Item, ItemKey, StoredBlob};
pub use crate::image_name::ImageContent;

/// The size of a blob.
pub const MAX_BLOB_BYTES: u64 = 64 << 30;
/// The blobs of one image, or of one request.
pub const MAX_BLOBS: usize = 1_024;
/// The memory of all catalogs: about two million blobs.
pub(crate) const MAX_CATALOG_BYTES: u64 = 512 << 20;
/// How long a blob that nothing refers to is kept after its last use, in nanoseconds. It outlasts a slow push.
pub const BLOB_GRACE: i64 = 6 * HOUR;
/// How long an upload stays open unless it is renewed, in nanoseconds.
pub const UPLOAD_LEASE: i64 = 5 * MINUTE;
/// How long a finished build is kept, in nanoseconds.
pub(crate) const BUILD_RETENTION: i64 = 7 * DAY;
/// How long an agent may take to index an image, in nanoseconds.
pub(crate) const INDEX_LEASE: i64 = 2 * HOUR;
