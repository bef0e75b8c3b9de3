//! What is needed to restore the memory of a virtual machine or container.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Describes the memory image on a machine volume. It must never be stored on a volume, and `Debug` omits the key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMemory {
    /// The feature of the agent that saved it which begins with "machine=".
    pub machine: String,
    /// The key with which the image is encrypted.
    pub key: [u8; 32],
}

impl fmt::Debug for SavedMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedMemory").field("machine", &self.machine).finish_non_exhaustive()
    }
}
