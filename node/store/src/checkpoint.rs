//! How callers identify checkpoints.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Identifies a checkpoint, and authenticates all of its data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CheckpointRef {
    /// The name of the manifest, relative to the root of the store.
    pub name: String,
    /// The BLAKE3 digest of the manifest, in hex.
    pub digest: String,
}

/// Where a new checkpoint is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The cluster that writes the checkpoint.
    pub cluster: Uuid,
    /// The volume, or the salvaged copy.
    pub owner: Uuid,
    /// The sequence number that protects the upload from collection; see [`Roots`](crate::Roots).
    pub sequence: u64,
}

/// A checkpoint in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checkpoint {
    /// Its name and digest.
    pub reference: CheckpointRef,
    /// The size of the image.
    pub size: u64,
    /// The uncompressed size of the image's non-zero blocks.
    pub data_bytes: u64,
    /// The bytes that the operation added to the store. Zero for an operation that only reads.
    pub uploaded_bytes: u64,
}

impl Checkpoint {
    /// Whether the image consists only of zeros, and therefore has no file system yet.
    pub fn is_blank(&self) -> bool {
        self.data_bytes == 0
    }
}
