//! The settings of a volume manager.

use std::path::PathBuf;

/// The settings of a volume manager.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The directory for images, metadata and mount points. The manager creates it when it starts.
    pub dir: PathBuf,
    /// The total size of the volumes that may be pinned to this agent. Defaults to a quarter of the file system
    /// that contains `dir`.
    pub capacity_bytes: Option<u64>,
    /// The URL under which this agent reaches the cluster's store. Defaults to the URL in the plan.
    pub store_url: Option<String>,
    /// The space on the disk of `dir` that is left to other programs.
    pub reserve: Reserve,
}

/// Disk space that does not count as free, because it is left to other programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum Reserve {
    /// A fixed size.
    Bytes(u64),
    /// A share of the file system's size.
    Percent(u8),
}

impl Default for Reserve {
    fn default() -> Self {
        Self::Bytes(0)
    }
}

impl Reserve {
    /// How many of the `free` bytes of a file system of `total` bytes lie outside the reserve.
    pub fn usable(self, free: u64, total: u64) -> u64 {
        free.saturating_sub(match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(percent) => total.div_ceil(100).saturating_mul(percent.into()),
        })
    }
}

impl Config {
    /// The default settings for `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), capacity_bytes: None, store_url: None, reserve: Reserve::default() }
    }
}
