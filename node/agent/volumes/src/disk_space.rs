//! Measures an agent's disk, and defines every level of free space at which the agent acts.
//!
//! Architecture invariant: no other module of the agent measures its disk or has a threshold for it. This one is in the
//! lowest crate that writes there. The pressure monitor has the ordered list of ways to free space.

use std::io;
use std::path::Path;

use crate::config::Reserve;

/// A mebibyte.
pub const MIB: u64 = 1 << 20;
/// The inodes that images and builds leave free.
pub const INODES_LEFT: u64 = 4_096;

/// A threshold of free disk space. Each variant says what happens below it. On a large disk, the thresholds are reached
/// in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Cached copies of volumes and ready pools are deleted.
    CachedVolumes,
    /// A pull deletes unused images, and nothing is prefetched.
    CachedImages,
    /// Cached copies of volumes are deleted without a read of their data in the store, which could outlast the space.
    UnreadVolumes,
    /// The step cache of builds is emptied.
    CachedSteps,
    /// Commits, saves and the unpacking of saved data fail. They must not cause pressure, which could evict their source.
    Copies,
    /// The agent gets no new sandboxes, and frees space by every means.
    Pressure,
    /// A build step that has written much fails, so that the others can go on.
    LargeSteps,
    /// Pulls, builds and jobs fail.
    Writes,
    /// No volume is created or downloaded.
    Volumes,
}

impl Level {
    /// The level on a disk of `total` bytes.
    pub fn bytes(self, total: u64) -> u64 {
        match self {
            Self::CachedVolumes => (total / 10).min(10_240 * MIB),
            Self::CachedImages => Self::CachedVolumes.bytes(total).max(Self::Writes.bytes(total)),
            Self::UnreadVolumes => {
                (Self::CachedVolumes.bytes(total) / 2).max(Self::Pressure.bytes(total) * 2)
            }
            Self::CachedSteps => 1_280 * MIB,
            Self::Copies => (Self::Pressure.bytes(total) / 4 * 5).max(Self::Writes.bytes(total)),
            Self::Pressure => (total / 20).min(768 * MIB),
            Self::LargeSteps => 512 * MIB,
            Self::Writes => 256 * MIB,
            Self::Volumes => 64 * MIB,
        }
    }
}

/// The bytes of cached volumes that must be deleted.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Shortfall {
    /// To get back to [`Level::CachedVolumes`].
    pub bytes: u64,
    /// To get back to [`Level::UnreadVolumes`].
    pub urgent_bytes: u64,
}

impl Shortfall {
    pub(crate) fn new(space: Space) -> Self {
        Self {
            bytes: space.lacking(Level::CachedVolumes, 0),
            urgent_bytes: space.lacking(Level::UnreadVolumes, 0),
        }
    }

    pub(crate) fn is_urgent(self) -> bool {
        self.urgent_bytes > 0
    }

    pub(crate) fn reduce(&mut self, freed_bytes: u64) {
        self.bytes = self.bytes.saturating_sub(freed_bytes);
        self.urgent_bytes = self.urgent_bytes.saturating_sub(freed_bytes);
    }
}

/// One measurement of a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// In bytes.
    pub total: u64,
    /// Without the blocks that only root may use.
    pub free: u64,
    /// What files take.
    pub used: u64,
    /// 0: the file system has no fixed number.
    pub inodes: u64,
    /// How many of them are unused.
    pub free_inodes: u64,
}

impl Space {
    /// Measures the file system of `path`. Blocks.
    pub fn of(path: &Path) -> io::Result<Self> {
        let found = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Self {
            total: bytes(found.f_blocks),
            free: bytes(found.f_bavail),
            used: bytes(found.f_blocks.saturating_sub(found.f_bfree)),
            inodes: found.f_files,
            free_inodes: found.f_favail,
        })
    }

    /// This measurement, with the operator's reserve no longer counted as free.
    pub fn outside(self, reserve: Reserve) -> Self {
        Self { free: reserve.usable(self.free, self.total), ..self }
    }

    /// The bytes that must be free to write `bytes` and stay at `level`.
    pub fn needed(self, level: Level, bytes: u64) -> u64 {
        level.bytes(self.total).saturating_add(bytes)
    }

    /// How many of those are missing.
    pub fn lacking(self, level: Level, bytes: u64) -> u64 {
        self.needed(level, bytes).saturating_sub(self.free)
    }

    /// The bytes that can be written before `level` is reached.
    pub fn above(self, level: Level) -> u64 {
        self.free.saturating_sub(level.bytes(self.total))
    }

    /// Whether [`INODES_LEFT`] are free.
    pub fn has_inodes(self) -> bool {
        self.inodes == 0 || self.free_inodes >= INODES_LEFT
    }

    /// The most bytes of the step cache, and of cached job data.
    pub fn cache_limit(self) -> u64 {
        self.total / 10
    }
}
