//! The results of a check or an adoption of checkpoints, as they arrive.

use std::time::Duration;

use sandkeeper_proto::v1::VolumeResults;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::error::ClientError;
use crate::failure::broken;

/// The server sends a message every second. The stream fails after this much silence.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A running call of `VerifyVolumes` or `AdoptVolumes`. Dropping it cancels the call.
#[derive(Debug)]
pub struct VolumeResultStream {
    server: String,
    stream: Streaming<VolumeResults>,
}

impl VolumeResultStream {
    pub(crate) fn new(server: String, stream: Streaming<VolumeResults>) -> Self {
        Self { server, stream }
    }

    /// Returns the progress and the new results, or `None` at the end.
    ///
    /// # Errors
    /// If the server cannot read the store, or the connection breaks.
    pub async fn next(&mut self) -> Result<Option<VolumeResults>, ClientError> {
        let silent = |_| Err(Status::unavailable(format!("no message for {} s", SILENCE_TIMEOUT.as_secs())));
        timeout(SILENCE_TIMEOUT, self.stream.message())
            .await
            .unwrap_or_else(silent)
            .map_err(|status| broken(&self.server, &status))
    }
}
