//! Streaming a backup of the cluster state.

use futures::StreamExt;
use sandkeeper_proto::v1::{BackupHeader, BackupResponse};
use tonic::Streaming;

use crate::error::ClientError;
use crate::failure::broken;

/// A backup file, read in chunks. It cannot be resumed, because another node would send a different file.
#[derive(Debug)]
pub struct BackupStream {
    server: String,
    header: BackupHeader,
    received: u64,
    stream: Streaming<BackupResponse>,
}

impl BackupStream {
    pub(crate) fn new(server: String, header: BackupHeader, stream: Streaming<BackupResponse>) -> Self {
        Self { server, header, received: 0, stream }
    }

    /// Describes the backup.
    pub fn header(&self) -> &BackupHeader {
        &self.header
    }

    /// The address of the node that sends the backup.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// The number of bytes received so far.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Returns the next chunk, or `None` at the end of the file.
    ///
    /// # Errors
    /// If the server ends the stream with an error or the connection breaks.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, ClientError> {
        match self.stream.next().await {
            None => Ok(None),
            Some(Ok(message)) => {
                self.received += message.data.len() as u64;
                Ok(Some(message.data))
            }
            Some(Err(status)) => Err(broken(&self.server, &status)),
        }
    }
}
