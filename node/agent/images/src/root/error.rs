//! The errors of root images.

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::FileFault;

use crate::{ContainerdFault, ImageError};

/// Why a root image is unavailable on this host.
#[derive(Debug, thiserror::Error)]
pub enum RootImageError {
    #[error("mkfs.erofs is not installed; install it (Debian: apt-get install erofs-utils)")]
    ToolMissing,
    #[error("cannot build the root image: {0}")]
    Build(String),
    #[error(
        "not enough disk space for the root image: it needs about {needed_mib} MiB, and the agent's data directory \
         has {free_mib} MiB to spare outside its --disk-reserve"
    )]
    NoSpace { needed_mib: u64, free_mib: u64 },
    #[error("cannot provide the root image: {}", with_causes(.0))]
    File(FileFault),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Containerd(#[from] ContainerdFault),
}

impl From<FileFault> for RootImageError {
    fn from(fault: FileFault) -> Self {
        Self::File(fault)
    }
}
