//! The machine volume of a virtual machine or container, and the memory that is saved on it.

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::rules::check_size;
use crate::values::resources::DEFAULT_VM_MEMORY_BYTES;

const MIB: u64 = 1 << 20;
/// A guest with less memory does not boot.
const MIN_MEMORY_BYTES: u64 = 128 * MIB;
/// Space for the supervisor's disk and for the volume's own file system.
const PROGRAM_BYTES: u64 = 512 * MIB;
/// The writable layer of a sandbox that has no disk.
const SCRATCH_BYTES: u64 = 2048 * MIB;

/// The memory image on a machine volume. It is valid only while no volume of its sandbox changes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMemory {
    /// The feature that an agent needs to restore it.
    pub machine: SmolStr,
    /// The image's key, encrypted by a control node. Each image has its own, so no other image can take its place.
    pub key: String,
}

impl SavedMemory {
    /// The prefix of the feature by which an agent names the saved memory that it can restore.
    pub const MACHINE_PREFIX: &str = sandkeeper_vocabulary::capabilities::MACHINE_PREFIX;

    /// The kind of machine, for display.
    pub fn machine_name(&self) -> &str {
        self.machine.strip_prefix(Self::MACHINE_PREFIX).unwrap_or(&self.machine)
    }

    /// Whether it is short enough to be recorded.
    pub(crate) fn is_bounded(&self) -> bool {
        self.machine.len() <= 256 && self.key.len() <= 256
    }
}

impl fmt::Debug for SavedMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedMemory").field("machine", &self.machine).finish_non_exhaustive()
    }
}

/// The size of a machine volume, or what is wrong with the memory. Memory may not compress, and a file system needs a few
/// percent for itself.
pub(crate) fn machine_volume_bytes(
    memory_bytes: u64,
    has_disk: bool,
    is_vm: bool,
) -> Result<u64, &'static str> {
    let memory = if memory_bytes == 0 { DEFAULT_VM_MEMORY_BYTES } else { memory_bytes };
    if is_vm && memory < MIN_MEMORY_BYTES {
        return Err("must be at least 128 MiB for a virtual machine");
    }
    let scratch = if has_disk { 0 } else { SCRATCH_BYTES };
    let bytes = memory.saturating_add(memory / 16).saturating_add(PROGRAM_BYTES + scratch);
    check_size(bytes).map_err(|_| "is too large to be saved to a volume")
}
