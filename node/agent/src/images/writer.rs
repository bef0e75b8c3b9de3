//! Writes one blob into containerd's store, and goes on where an earlier attempt has ended.

use bytes::{Bytes, BytesMut};
use containerd_api::Client;
use containerd_api::services::content::v1::{WriteAction, WriteContentRequest, WriteContentResponse};
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::ContainerdFault;
use super::manifest::digest_of;

/// How much is gathered before it is sent: each message is answered before the next.
const PIECE: usize = 1024 * 1024;

/// What a blob is expected to be.
#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    /// Its digest; empty: it will be told.
    pub(super) digest: String,
    /// Its size, bytes; 0: not known.
    pub(super) size: u64,
}

/// What comes of opening a blob.
#[derive(Debug)]
pub(super) enum Opened {
    /// It is there already, and from now on kept by the store's lease.
    There,
    /// Somebody else is writing it.
    Busy,
    /// It can be written.
    Writer(Box<Writer>),
}

/// What comes of committing a blob.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Committed {
    /// It is there, with this digest.
    As(String),
    /// It is not what was expected. What containerd says.
    Mismatch(String),
}

/// A blob in the making. What has been written stays when this is dropped, and is found by the next who opens it.
#[derive(Debug)]
pub(super) struct Writer {
    requests: mpsc::Sender<WriteContentRequest>,
    responses: Streaming<WriteContentResponse>,
    expected: Expected,
    /// Of all that was written, if no digest is expected: containerd does not tell that of a blob that was there already.
    hash: Option<Sha256>,
    offset: u64,
    gathered: BytesMut,
}

fn failed() -> impl FnOnce(Status) -> ContainerdFault {
    ContainerdFault::of("write a blob")
}

impl Writer {
    /// Opens the blob that is written under the name `reference`.
    pub(super) async fn open(
        client: &Client,
        reference: &str,
        expected: Expected,
    ) -> Result<Opened, ContainerdFault> {
        let (requests, queue) = mpsc::channel(1);
        let first = WriteContentRequest {
            action: WriteAction::Stat.into(),
            r#ref: reference.to_owned(),
            total: expected.size.cast_signed(),
            expected: expected.digest.clone(),
            ..WriteContentRequest::default()
        };
        // There is room for one.
        let _ = requests.try_send(first);
        let responded = async {
            let mut responses = client.content().write(ReceiverStream::new(queue)).await?.into_inner();
            let state = responses.message().await?;
            Ok::<_, Status>((
                responses,
                state.ok_or_else(|| Status::unknown("containerd closed the stream"))?,
            ))
        };
        match responded.await {
            Ok((responses, state)) => {
                // Without a digest it can't be told whether what is there is of the same blob.
                let hash = expected.digest.is_empty().then(Sha256::new);
                let offset = if hash.is_some() { 0 } else { state.offset.unsigned_abs() };
                let gathered = BytesMut::new();
                Ok(Opened::Writer(Box::new(Self { requests, responses, expected, hash, offset, gathered })))
            }
            Err(status) if status.code() == Code::AlreadyExists => Ok(Opened::There),
            Err(status) if status.code() == Code::Unavailable && status.message().contains("locked") => {
                Ok(Opened::Busy)
            }
            Err(status) => Err(failed()(status)),
        }
    }

    /// How many bytes are there.
    pub(super) fn offset(&self) -> u64 {
        self.offset + self.gathered.len() as u64
    }

    /// Begins anew: what was there is overwritten.
    pub(super) fn restart(&mut self) {
        // A write at 0 makes containerd cut off what is there.
        self.offset = 0;
        self.gathered.clear();
        self.hash = self.hash.take().map(|_| Sha256::new());
    }

    /// Adds bytes.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), ContainerdFault> {
        if let Some(hash) = &mut self.hash {
            hash.update(bytes);
        }
        for part in bytes.chunks(PIECE) {
            self.gathered.extend_from_slice(part);
            if self.gathered.len() >= PIECE {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Hands over what is gathered: it counts for the next who opens this blob.
    pub(super) async fn flush(&mut self) -> Result<(), ContainerdFault> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let data = self.gathered.split().freeze();
        let length = data.len() as u64;
        self.ask(WriteAction::Write, data).await.map_err(failed())?;
        self.offset += length;
        Ok(())
    }

    /// Ends the blob. containerd compares it with what was expected.
    pub(super) async fn commit(mut self) -> Result<Committed, ContainerdFault> {
        self.flush().await?;
        match self.ask(WriteAction::Commit, Bytes::new()).await {
            Ok(response) => Ok(Committed::As(response.digest)),
            // Somebody else was faster.
            Err(status) if status.code() == Code::AlreadyExists => {
                Ok(Committed::As(self.hash.map_or(self.expected.digest, digest_of)))
            }
            Err(status) if status.code() == Code::FailedPrecondition => {
                Ok(Committed::Mismatch(status.message().to_owned()))
            }
            Err(status) => Err(failed()(status)),
        }
    }

    async fn ask(&mut self, action: WriteAction, data: Bytes) -> Result<WriteContentResponse, Status> {
        let request = WriteContentRequest {
            action: action.into(),
            total: self.expected.size.cast_signed(),
            expected: self.expected.digest.clone(),
            offset: self.offset.cast_signed(),
            data,
            ..WriteContentRequest::default()
        };
        // If containerd has ended the call, its answer says why.
        let _ = self.requests.send(request).await;
        self.responses.message().await?.ok_or_else(|| Status::unknown("containerd closed the stream"))
    }
}
