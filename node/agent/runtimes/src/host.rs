//! The agent's checks of its host, for callers that start no agent. Everything here blocks.

use std::path::Path;

use sandkeeper_volumes::disk_space::Space;

use crate::pressure::Resource;
pub use crate::runtime::oci::{CRIU_ADVICE, check_criu};
use crate::supply::{self, Supply};
pub use sandkeeper_agent_network::check_egress;
pub use sandkeeper_agent_network::firewall::{Blockage, Firewall};

/// Checks whether this process could serve volumes. The error says what is missing.
pub fn check_volumes() -> Result<(), String> {
    sandkeeper_volumes::supported().map_err(|error| error.to_string())
}

/// What is left of a resource.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Remaining {
    /// The number of bytes or inodes.
    pub available: u64,
    /// Whether an agent would take no new sandboxes.
    pub is_short: bool,
}

fn remaining(resource: Resource, supply: Supply) -> Remaining {
    Remaining { available: supply.available, is_short: resource.is_short(supply) }
}

/// The space and the inodes of the file system at `path`.
pub fn disk(path: &Path) -> Option<(Remaining, Remaining)> {
    let space = Space::of(path).ok()?;
    Some((
        remaining(Resource::Disk, Supply::bytes(space)),
        remaining(Resource::Inodes, Supply::inodes(space)),
    ))
}

/// The host's memory.
pub fn memory() -> Option<Remaining> {
    supply::memory(None).pop().map(|supply| remaining(Resource::Memory, supply))
}
