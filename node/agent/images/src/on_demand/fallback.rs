//! Why an image is not loaded on demand.

use sandkeeper_agent_base::causes::with_causes;
use tonic::Status;

use crate::ImageError;

/// Why an image must be unpacked whole. The text continues "because".
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Fallback(String);

impl From<&str> for Fallback {
    fn from(reason: &str) -> Self {
        Self(reason.to_owned())
    }
}

impl From<String> for Fallback {
    fn from(reason: String) -> Self {
        Self(reason)
    }
}

impl From<ImageError> for Fallback {
    fn from(error: ImageError) -> Self {
        Self(format!("its agent could not load its index ({})", with_causes(&error)))
    }
}

impl From<Status> for Fallback {
    fn from(status: Status) -> Self {
        Self(format!("its agent could not download its index ({})", status.message()))
    }
}
