//! The index of an image, with which agents start it before they have downloaded it.

use serde::{Deserialize, Serialize};

use crate::image_name::BlobDigest;
use crate::values::ids::AgentId;

/// The indexes of an image's layers. It is removed with its image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ImageIndex {
    /// The digest of the image.
    pub image: BlobDigest,
    /// The result of the last indexing that succeeded. Sandboxes go on reading it while it is repeated.
    pub layers: Vec<LayerIndex>,
    /// The state of the latest indexing.
    pub progress: IndexProgress,
}

/// The two blobs that stand for one layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LayerIndex {
    /// The layer's own blob.
    pub layer: BlobDigest,
    /// The blob that lists its entries.
    pub entries: BlobDigest,
    /// The blob with the contents of its files.
    pub pack: BlobDigest,
}

/// See [`ImageIndex`]. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum IndexProgress {
    /// It needs an agent, like an image without this record.
    Waiting,
    /// Only this agent may record the result, for a limited time.
    Assigned(AgentId),
    /// The layers are indexed.
    Ready,
    /// Why the image cannot be indexed. Naming it again repeats the attempt.
    Failed(String),
}

impl LayerIndex {
    /// The index with these blobs.
    pub fn new(layer: BlobDigest, entries: BlobDigest, pack: BlobDigest) -> Self {
        Self { layer, entries, pack }
    }

    pub(crate) fn blobs(&self) -> [BlobDigest; 2] {
        [self.entries, self.pack]
    }
}

impl ImageIndex {
    /// The blobs that it keeps.
    pub fn blobs(&self) -> impl Iterator<Item = BlobDigest> {
        self.layers.iter().flat_map(LayerIndex::blobs)
    }

    /// The memory beyond its fixed size.
    pub(super) fn bytes(&self) -> usize {
        let reason = if let IndexProgress::Failed(reason) = &self.progress { reason.len() } else { 0 };
        size_of_val(&self.layers[..]) + reason
    }
}
