//! How much of a disk images leave free.

/// The bytes that must stay free. A full disk stops containers and the agent.
pub const LEFT_TO_OTHERS: u64 = 256 * MIB;
/// Sandboxes write to the same disk, so unused images are removed until one part in this many is free.
const SHARE_KEPT_FREE: u64 = 10;
/// The upper limit of that share, in bytes.
const MOST_KEPT_FREE: u64 = 10 * 1024 * MIB;
/// The build cache may take one part in this many of the disk.
pub const BUILD_CACHE_SHARE: u64 = 10;
pub(super) const MIB: u64 = 1024 * 1024;

/// The bytes that eviction tries to keep free on a disk of `total` bytes.
pub(super) fn kept_free(total: u64) -> u64 {
    (total / SHARE_KEPT_FREE).clamp(LEFT_TO_OTHERS, MOST_KEPT_FREE)
}
