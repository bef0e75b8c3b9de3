//! The label, which names the volume that a checkpoint belongs to. This is a stored format.
//!
//! The replicated state knows this for the checkpoints that it refers to. A label lets a restored cluster name those
//! that are newer than its backup.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::envelope::{DecodeError, Format};
use crate::error::Error;

const FORMAT: Format = Format { magic: *b"SKVOLLAB", version: 1 };

/// The size of the largest label that is read.
pub(crate) const MAX_BYTES: usize = 4 << 10;

/// Describes a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The id of the volume.
    pub volume: Uuid,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The time of the data, in Unix nanoseconds.
    pub time: i64,
    /// The bytes in use in the image's file system.
    pub used_bytes: u64,
    /// A virtual machine has written the image, so no host may mount it.
    pub vm_written: bool,
}

impl Label {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, Error> {
        FORMAT.encode(self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        FORMAT.decode(bytes)
    }
}
