//! Downloading a blob.

use std::fmt;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use sandkeeper_proto::v1;
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use super::{IDLE_TIMEOUT, format_digest};
use crate::client::{Client, Kind, Span};
use crate::error::ClientError;
use crate::failure::Failure;
use crate::transport::connections::Served;
use crate::transport::stubs;

/// How often in a row a stream may break without delivering any data.
const MAX_RESUMES: usize = 5;

/// A blob, read in chunks. If a node is lost, the download resumes on another.
pub struct BlobDownload {
    client: Client,
    /// Its offset is that of the next byte.
    request: v1::DownloadBlobRequest,
    size: u64,
    server: usize,
    stream: Streaming<v1::DownloadBlobResponse>,
    /// `None` if the download skips the beginning.
    hasher: Option<Context>,
}

impl fmt::Debug for BlobDownload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlobDownload")
            .field("request", &self.request)
            .field("size", &self.size)
            .finish_non_exhaustive()
    }
}

/// A download whose first message has arrived.
struct OpenBlob {
    server: usize,
    size: u64,
    stream: Streaming<v1::DownloadBlobResponse>,
}

impl Client {
    /// Opens a blob. Its digest is verified, unless the request has an offset.
    pub async fn download_blob(&self, request: v1::DownloadBlobRequest) -> Result<BlobDownload, ClientError> {
        self.require_images().await?;
        let OpenBlob { server, size, stream } = self.open_blob(request.clone()).await?;
        let hasher = (request.offset == 0).then(|| Context::new(&SHA256));
        Ok(BlobDownload { client: self.for_resuming(), request, size, server, stream, hasher })
    }

    async fn open_blob(&self, request: v1::DownloadBlobRequest) -> Result<OpenBlob, ClientError> {
        let kind = Kind { span: Span::Stream, ..Kind::SHORT };
        let opening = self.call_at(kind, request, |channel, request| async move {
            let mut stream = stubs::blob(channel).download_blob(request).await?.into_inner();
            let first = stream.message().await?.ok_or_else(ended_early)?;
            Ok(Response::new((first.size_bytes, stream)))
        });
        let Served { server, response: (size, stream) } = Box::pin(opening).await?;
        Ok(OpenBlob { server, size, stream })
    }
}

impl BlobDownload {
    /// The size of the whole blob.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next chunk, or `None` at the end.
    ///
    /// # Errors
    /// If the content does not match the digest, DATA_LOSS takes the place of the last chunk.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let chunk = if self.request.offset < self.size { Some(self.receive().await?) } else { None };
        let data = chunk.as_deref().unwrap_or_default();
        self.request.offset += data.len() as u64;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(data);
            if self.request.offset >= self.size
                && format_digest(hasher.clone().finish()) != self.request.digest
            {
                let message =
                    format!("blob {} is corrupt: its content has another digest", self.request.digest);
                return Err(self.error(&Status::data_loss(message)));
            }
        }
        Ok(chunk)
    }

    /// Reads the rest into memory. Fails with OUT_OF_RANGE if the blob has more than `limit` bytes.
    pub async fn bytes(mut self, limit: u64) -> Result<Bytes, ClientError> {
        if self.size > limit {
            let message =
                format!("blob {} has {} bytes; the limit is {limit}", self.request.digest, self.size);
            return Err(self.error(&Status::out_of_range(message)));
        }
        let mut all = BytesMut::new();
        while let Some(chunk) = self.next().await? {
            all.extend_from_slice(&chunk);
        }
        Ok(all.freeze())
    }

    /// Returns the chunks as a stream, which ends after an error.
    pub fn into_stream(self) -> BoxStream<'static, Result<Bytes, ClientError>> {
        stream::try_unfold(self, |mut this| async move { Ok(this.next().await?.map(|chunk| (chunk, this))) })
            .boxed()
    }

    async fn receive(&mut self) -> Result<Bytes, ClientError> {
        let mut resumes = 0;
        loop {
            let address = &self.client.server(self.server).address;
            let failure = match timeout(IDLE_TIMEOUT, self.stream.message()).await {
                Ok(Ok(Some(message))) => return Ok(message.data),
                Ok(Ok(None)) => Failure::from_status(address, &ended_early()),
                Ok(Err(status)) => Failure::from_status(address, &status),
                Err(_) => Failure::timed_out(address, IDLE_TIMEOUT),
            };
            // A broken stream has many codes, so even a refusal is retried. One that is final recurs on opening.
            if resumes == MAX_RESUMES {
                return Err(failure.into_error());
            }
            resumes += 1;
            self.client.prefer(self.server + 1);
            let reopened = self.client.open_blob(self.request.clone()).await?;
            self.server = reopened.server;
            self.stream = reopened.stream;
        }
    }

    fn error(&self, status: &Status) -> ClientError {
        ClientError::refused(&self.client.server(self.server).address, status)
    }
}

fn ended_early() -> Status {
    Status::unavailable("the download ended early")
}
