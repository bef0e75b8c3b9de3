//! Writes one blob into either kind of store.

use sandkeeper_image_format::error::ImageError;

use super::types::Committed;
use super::{containerd, local};

/// A partial blob. Flushed data survives a drop, and the next writer resumes it.
pub(crate) enum Writer {
    Containerd(Box<containerd::Writer>),
    Local(local::Writer),
}

impl Writer {
    /// The bytes written so far.
    pub(crate) fn offset(&self) -> u64 {
        match self {
            Self::Containerd(writer) => writer.offset(),
            Self::Local(writer) => writer.offset(),
        }
    }

    /// Restarts at offset 0.
    pub(crate) fn restart(&mut self) {
        match self {
            Self::Containerd(writer) => writer.restart(),
            Self::Local(writer) => writer.restart(),
        }
    }

    /// Adds bytes.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        match self {
            Self::Containerd(writer) => Ok(writer.write(bytes).await?),
            Self::Local(writer) => writer.write(bytes).await,
        }
    }

    /// Stores the buffered bytes.
    pub(crate) async fn flush(&mut self) -> Result<(), ImageError> {
        match self {
            Self::Containerd(writer) => Ok(writer.flush().await?),
            Self::Local(writer) => writer.flush().await,
        }
    }

    /// Verifies the blob, and gives it its name.
    pub(crate) async fn commit(self) -> Result<Committed, ImageError> {
        match self {
            Self::Containerd(writer) => Ok(writer.commit().await?),
            Self::Local(writer) => writer.commit().await,
        }
    }
}
