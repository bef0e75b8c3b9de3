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
}

impl Config {
    /// The default settings for `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), capacity_bytes: None, store_url: None }
    }
}
