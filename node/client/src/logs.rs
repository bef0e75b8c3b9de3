//! Streaming a sandbox's output.

use futures::StreamExt;
use sandkeeper_proto::v1::StreamLogsResponse;
use tonic::{Status, Streaming};

use crate::error::{ClientError, Failure};

/// A sandbox's output, read in chunks. It cannot be resumed, because the protocol has no stream position.
#[derive(Debug)]
pub struct LogStream {
    server: String,
    stream: Streaming<StreamLogsResponse>,
}

impl LogStream {
    pub(crate) fn new(server: String, stream: Streaming<StreamLogsResponse>) -> Self {
        Self { server, stream }
    }

    /// Returns the next chunk, or `None` at the end of the output.
    ///
    /// # Errors
    /// If the server ends the stream with an error or the connection breaks.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, ClientError> {
        match self.stream.next().await {
            None => Ok(None),
            Some(Ok(message)) => Ok(Some(message.data)),
            Some(Err(status)) => Err(broken(&self.server, &status)),
        }
    }
}

/// The error for a broken stream that cannot be resumed.
pub(crate) fn broken(server: &str, status: &Status) -> ClientError {
    match Failure::of(server, status) {
        Failure::Refused(error) | Failure::Elsewhere(error) | Failure::Faulty(error) => error,
        Failure::Transient { failure, .. } => ClientError::Unreachable(vec![failure]),
    }
}
