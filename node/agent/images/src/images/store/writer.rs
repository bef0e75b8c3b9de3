//! Writes one blob into either kind of store.

use super::types::Committed;
use super::{containerd, local};
use crate::images::error::ImageError;

/// A partial blob. Flushed data survives a drop, and the next writer resumes it.
pub(in crate::images) enum Writer {
    Containerd(Box<containerd::Writer>),
    Local(local::Writer),
}

impl Writer {
    /// The bytes written so far.
    pub(in crate::images) fn offset(&self) -> u64 {
        match self {
            Self::Containerd(writer) => writer.offset(),
            Self::Local(writer) => writer.offset(),
        }
    }

    /// Restarts at offset 0.
    pub(in crate::images) fn restart(&mut self) {
        match self {
            Self::Containerd(writer) => writer.restart(),
            Self::Local(writer) => writer.restart(),
        }
    }

    /// Adds bytes.
    pub(in crate::images) async fn write(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        match self {
            Self::Containerd(writer) => Ok(writer.write(bytes).await?),
            Self::Local(writer) => writer.write(bytes).await,
        }
    }

    /// Stores the buffered bytes.
    pub(in crate::images) async fn flush(&mut self) -> Result<(), ImageError> {
        match self {
            Self::Containerd(writer) => Ok(writer.flush().await?),
            Self::Local(writer) => writer.flush().await,
        }
    }

    /// Verifies the blob, and gives it its name.
    pub(in crate::images) async fn commit(self) -> Result<Committed, ImageError> {
        match self {
            Self::Containerd(writer) => Ok(writer.commit().await?),
            Self::Local(writer) => writer.commit().await,
        }
    }
}
