//! Writes one blob into containerd's store, resuming an earlier attempt.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use containerd_api::services::content::v1::{WriteAction, WriteContentRequest, WriteContentResponse};
use sandkeeper_image_format::error::ContainerdFault;
use sandkeeper_image_format::manifest::digest_of;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::Store;
use crate::store::types::{Committed, Expected, Opened};

/// The bytes buffered per message. Each message is acknowledged before the next.
const MESSAGE_BYTES: usize = 1024 * 1024;

/// A partial blob. Written data survives a drop, and the next writer resumes it.
pub(crate) struct Writer {
    store: Store,
    requests: mpsc::Sender<WriteContentRequest>,
    responses: Streaming<WriteContentResponse>,
    expected: Expected,
    /// Hashes the data if the digest is not sent to containerd, which does not return that of an existing blob.
    hash: Option<Context>,
    offset: u64,
    buffer: BytesMut,
    /// Another writer has committed the blob, so containerd has ended the call.
    is_committed_by_other: bool,
}

fn failed() -> impl FnOnce(Status) -> ContainerdFault {
    ContainerdFault::of("write a blob")
}

impl Writer {
    /// Opens the blob that is written under the name `reference`.
    pub(crate) async fn open(
        store: &Store,
        reference: &str,
        expected: Expected,
    ) -> Result<Opened<Box<Self>>, ContainerdFault> {
        // Given a digest that it has, containerd skips the data. The data is the proof that this scope may use the blob.
        let sends_digest = !expected.digest.is_empty()
            && store
                .info(&expected.digest)
                .await?
                .map_or(store.scope.is_public(), |info| store.scope.may_use(&info.labels));
        let (requests, queue) = mpsc::channel(1);
        let first = WriteContentRequest {
            action: WriteAction::Stat.into(),
            r#ref: reference.to_owned(),
            total: expected.size.cast_signed(),
            expected: if sends_digest { expected.digest.clone() } else { String::new() },
            ..WriteContentRequest::default()
        };
        // The channel has capacity for one message.
        let _ = requests.try_send(first);
        let responded = async {
            let mut responses = store.client.content().write(ReceiverStream::new(queue)).await?.into_inner();
            let state = responses.message().await?;
            Ok::<_, Status>((
                responses,
                state.ok_or_else(|| Status::unknown("containerd closed the stream"))?,
            ))
        };
        match responded.await {
            Ok((responses, state)) => {
                // Without a digest, existing data may belong to another blob.
                let hash = (!sends_digest).then(|| Context::new(&SHA256));
                let offset = if hash.is_some() { 0 } else { state.offset.unsigned_abs() };
                let buffer = BytesMut::new();
                Ok(Opened::Writer(Box::new(Self {
                    store: store.clone(),
                    requests,
                    responses,
                    expected,
                    hash,
                    offset,
                    buffer,
                    is_committed_by_other: false,
                })))
            }
            Err(status) if status.code() == Code::AlreadyExists => {
                Ok(if store.size(&expected.digest).await?.is_some() { Opened::Exists } else { Opened::Busy })
            }
            Err(status) if status.code() == Code::Unavailable && status.message().contains("locked") => {
                Ok(Opened::Busy)
            }
            Err(status) => Err(failed()(status)),
        }
    }

    /// The bytes written so far.
    pub(crate) fn offset(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }

    /// Restarts at offset 0, overwriting existing data.
    pub(crate) fn restart(&mut self) {
        // A write at offset 0 makes containerd truncate the blob.
        self.offset = 0;
        self.buffer.clear();
        self.hash = self.hash.take().map(|_| Context::new(&SHA256));
    }

    /// Adds bytes.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), ContainerdFault> {
        if let Some(hash) = &mut self.hash {
            hash.update(bytes);
        }
        for part in bytes.chunks(MESSAGE_BYTES) {
            self.buffer.extend_from_slice(part);
            if self.buffer.len() >= MESSAGE_BYTES {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Sends the buffered bytes, so that the next writer can resume after them.
    pub(crate) async fn flush(&mut self) -> Result<(), ContainerdFault> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let data = self.buffer.split().freeze();
        let length = data.len() as u64;
        match self.exchange(WriteAction::Write, data).await {
            Ok(_) => {}
            Err(status) if status.code() == Code::AlreadyExists => self.is_committed_by_other = true,
            Err(status) => return Err(failed()(status)),
        }
        self.offset += length;
        Ok(())
    }

    /// Commits the blob. containerd verifies it.
    pub(crate) async fn commit(mut self) -> Result<Committed, ContainerdFault> {
        self.flush().await?;
        let computed = self.hash.clone().map(digest_of);
        if let Some(digest) = &computed
            && !self.expected.digest.is_empty()
            && *digest != self.expected.digest
        {
            return Ok(Committed::Mismatch(format!("it has the digest {digest}")));
        }
        match self.exchange(WriteAction::Commit, Bytes::new()).await {
            Ok(response) => Ok(Committed::As(response.digest)),
            // Another writer committed it first.
            Err(status) if status.code() == Code::AlreadyExists => {
                let digest = computed.unwrap_or(self.expected.digest);
                if self.store.size(&digest).await?.is_none() {
                    // The blob is in another scope. Only data that was hashed here proves that this one may use it.
                    if self.hash.is_none() {
                        return Ok(Committed::Mismatch("containerd did not verify it".to_owned()));
                    }
                    self.store.label(&digest, [self.store.scope.label()].into()).await?;
                }
                Ok(Committed::As(digest))
            }
            Err(status) if status.code() == Code::FailedPrecondition => {
                Ok(Committed::Mismatch(status.message().to_owned()))
            }
            Err(status) => Err(failed()(status)),
        }
    }

    async fn exchange(&mut self, action: WriteAction, data: Bytes) -> Result<WriteContentResponse, Status> {
        if self.is_committed_by_other {
            return Err(Status::already_exists("another writer has committed the blob"));
        }
        let request = WriteContentRequest {
            action: action.into(),
            total: self.expected.size.cast_signed(),
            expected: if self.hash.is_none() { self.expected.digest.clone() } else { String::new() },
            labels: (!self.store.scope.is_public()).then(|| self.store.scope.label()).into_iter().collect(),
            offset: self.offset.cast_signed(),
            data,
            ..WriteContentRequest::default()
        };
        // If containerd has ended the call, its response says why.
        let _ = self.requests.send(request).await;
        self.responses.message().await?.ok_or_else(|| Status::unknown("containerd closed the stream"))
    }
}
