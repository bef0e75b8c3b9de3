//! Uploading a blob.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use sandkeeper_proto::v1;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::IDLE_TIMEOUT;
use crate::client::{Client, Retry};
use crate::error::ClientError;
use crate::failure::Failure;
use crate::retry::attempts::{Attempts, SHORTEST_ATTEMPT};
use crate::transport::stubs;

/// The most data in one message.
const CHUNK_BYTES: usize = 256 * 1024;
/// How long the server may take after the last byte, to finish writing to the store and record the blob.
const FINISH_TIMEOUT: Duration = Duration::from_secs(180);
/// How often a long attempt that fails renews the deadline for finding a server.
const MAX_RESTARTS: usize = 5;

type Source<'a> = BoxStream<'a, io::Result<Bytes>>;

/// Why an upload failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UploadError {
    /// The source failed, or had no data for 60 seconds. Nothing was stored.
    #[error("cannot read the data to upload: {0}")]
    Source(io::Error),
    /// The cluster refused the blob, or was unavailable.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Client {
    /// Uploads a blob from a stream that can be read only once. It fails over only until it has begun to read.
    pub async fn upload_blob(
        &self,
        start: v1::UploadBlobStart,
        data: impl Stream<Item = io::Result<Bytes>> + Send,
    ) -> Result<v1::Blob, UploadError> {
        self.find_server().await?;
        self.upload(start, data.boxed(), &mut || None).await
    }

    /// Uploads a blob, and starts again if a node or the leader is lost. `open` returns the data from its beginning.
    pub async fn upload_blob_from<S: Stream<Item = io::Result<Bytes>> + Send>(
        &self,
        start: v1::UploadBlobStart,
        mut open: impl FnMut() -> S + Send,
    ) -> Result<v1::Blob, UploadError> {
        let source = open().boxed();
        self.upload(start, source, &mut || Some(open().boxed())).await
    }

    /// Uploads a blob from memory, with the retries of [`Self::upload_blob_from`].
    pub async fn upload_blob_bytes(
        &self,
        mut start: v1::UploadBlobStart,
        data: Bytes,
    ) -> Result<v1::Blob, UploadError> {
        start.size_bytes.get_or_insert(data.len() as u64);
        self.upload_blob_from(start, || stream::iter([Ok(data.clone())])).await
    }

    async fn upload<'a>(
        &self,
        start: v1::UploadBlobStart,
        mut source: Source<'a>,
        reopen: &mut (dyn FnMut() -> Option<Source<'a>> + Send),
    ) -> Result<v1::Blob, UploadError> {
        self.require_images().await?;
        let resuming = self.for_resuming();
        let mut attempts = Attempts::new(self);
        let mut restarts = 0;
        loop {
            let began = Instant::now();
            let mut was_read = false;
            let attempt =
                Box::pin(self.try_upload(attempts.server, start.clone(), &mut source, &mut was_read));
            let failure = match attempt.await.map_err(UploadError::Source)? {
                Ok(blob) => return Ok(blob),
                Err(Failure::Refused(error)) => return Err(error.into()),
                Err(failure) => failure,
            };
            if was_read {
                let Some(reopened) = reopen() else { return Err(failure.into_error().into()) };
                source = reopened;
                // The deadline is for finding a server, so the time of a transfer must not use it up.
                if restarts == 0 || (began.elapsed() >= SHORTEST_ATTEMPT && restarts < MAX_RESTARTS) {
                    restarts += 1;
                    let server = attempts.server;
                    attempts = Attempts::new(&resuming);
                    attempts.server = server;
                }
            }
            attempts.failed(failure, Retry::Always).await?;
        }
    }

    /// Makes one attempt. The outer error is the source's.
    async fn try_upload(
        &self,
        server: usize,
        start: v1::UploadBlobStart,
        source: &mut Source<'_>,
        was_read: &mut bool,
    ) -> io::Result<Result<v1::Blob, Failure>> {
        let server = self.server(server);
        let connection = server.connections.reusable();
        let (sender, receiver) = mpsc::channel(1);
        // This fills the queue, so the source stays unread until there is a connection.
        let _ = sender.try_send(v1::UploadBlobRequest { start: Some(start), ..Default::default() });
        let mut stub = stubs::blob(self.metadata.attach(connection.channel()));
        let mut call = Box::pin(stub.upload_blob(ReceiverStream::new(receiver)));
        let response = tokio::select! {
            response = &mut call => Ok(response),
            fed = feed(sender, source, was_read) => match fed? {
                Fed::Done => timeout(FINISH_TIMEOUT, call).await.map_err(|_| FINISH_TIMEOUT),
                Fed::Stalled => Err(IDLE_TIMEOUT),
            },
        };
        Ok(match response {
            Ok(Ok(response)) => {
                connection.release();
                Ok(response.into_inner().blob.unwrap_or_default())
            }
            Ok(Err(status)) => Err(Failure::from_status(&server.address, &status)),
            Err(waited) => Err(Failure::timed_out(&server.address, waited)),
        })
    }
}

enum Fed {
    /// All data is sent, or the call has ended.
    Done,
    /// The server has stopped reading.
    Stalled,
}

async fn feed(
    sender: mpsc::Sender<v1::UploadBlobRequest>,
    source: &mut Source<'_>,
    was_read: &mut bool,
) -> io::Result<Fed> {
    let mut pending = Bytes::new();
    loop {
        let Ok(slot) = timeout(IDLE_TIMEOUT, sender.reserve()).await else { return Ok(Fed::Stalled) };
        let Ok(slot) = slot else { return Ok(Fed::Done) };
        *was_read = true;
        while pending.is_empty() {
            let next = timeout(IDLE_TIMEOUT, source.next()).await.map_err(|_| {
                io::Error::new(io::ErrorKind::TimedOut, format!("no data for {} s", IDLE_TIMEOUT.as_secs()))
            })?;
            let Some(next) = next else {
                slot.send(v1::UploadBlobRequest { last: true, ..Default::default() });
                return Ok(Fed::Done);
            };
            pending = next?;
        }
        let data = pending.split_to(pending.len().min(CHUNK_BYTES));
        slot.send(v1::UploadBlobRequest { data, ..Default::default() });
    }
}
