//! The errors of the volume manager.

/// Why this machine cannot have volumes.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unsupported(pub(crate) String);

/// Why a volume was not mounted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MountError {
    /// The volume's data is damaged or missing. Another attempt would fail too.
    #[error("{0}")]
    Volume(String),
    /// This machine is at fault. For example, its disk is full or it cannot reach the store.
    #[error("{0}")]
    Machine(String),
    /// The plan does not have this attachment, or the attachment has ended.
    #[error("{0}")]
    NotAttached(String),
}

impl From<anyhow::Error> for MountError {
    fn from(error: anyhow::Error) -> Self {
        error.downcast().unwrap_or_else(|error| Self::Machine(format!("{error:#}")))
    }
}
