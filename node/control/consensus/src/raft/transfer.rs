//! Receives snapshots, and defines the messages of a transfer.

use std::time::Duration;

use sandkeeper_async::try_blocking;
use sandkeeper_control_log::raft_types::{LogId, SnapshotMeta, Vote};
use sandkeeper_control_log::storage::snapshot::{
    ReceiveError, SnapshotFile, SnapshotReceiver, SnapshotStore,
};
use sandkeeper_control_log::storage::{StorageError, describe};
use sandkeeper_proto::internal::SnapshotChunk;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::snapshots::Snapshot;
use super::{codec, snapshots};

/// The transfer fails if the sender is idle this long. It can be resumed.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// Identifies the file to be sent. Files with equal digests are identical, so another sender can resume the transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    pub(super) meta: SnapshotMeta,
    pub(super) length: u64,
    pub(super) digest: [u8; 32],
}

/// The content of the first chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TransferHead {
    pub(super) vote: Vote,
    pub(super) announcement: Announcement,
}

/// Why a snapshot was not received.
#[derive(Debug)]
pub(super) enum TransferError {
    /// Only reported to the sender.
    Refused(Status),
    /// This node's disk failed.
    Fault(StorageError),
}

impl From<Status> for TransferError {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

impl From<StorageError> for TransferError {
    fn from(fault: StorageError) -> Self {
        Self::Fault(fault)
    }
}

impl From<ReceiveError> for TransferError {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Fault(fault) => Self::Fault(fault),
            damaged @ ReceiveError::Damaged { .. } => Self::Refused(Status::data_loss(damaged.to_string())),
            other => Self::Refused(Status::aborted(other.to_string())),
        }
    }
}

/// Starts or resumes a transfer.
pub(super) async fn begin(
    store: &SnapshotStore,
    announcement: &Announcement,
) -> Result<SnapshotReceiver, TransferError> {
    let last = last_log_id(&announcement.meta)?;
    let store = store.clone();
    let length = announcement.length;
    let digest = announcement.digest;
    match try_blocking(move || store.receive(last.into(), length, digest)).await {
        Ok(receiver) => Ok(receiver?),
        Err(stopped) => Err(Status::unavailable(stopped.to_string()).into()),
    }
}

fn last_log_id(meta: &SnapshotMeta) -> Result<LogId, Status> {
    meta.last_log_id.ok_or_else(|| Status::invalid_argument("the snapshot covers no log entry"))
}

/// A snapshot from the leader.
pub(super) struct Received {
    /// The sender's vote.
    pub(super) vote: Vote,
    pub(super) snapshot: Snapshot,
}

/// Receives a whole snapshot. It is verified, and stored under its name, when this returns.
pub(super) async fn receive(
    store: &SnapshotStore,
    mut chunks: Streaming<SnapshotChunk>,
) -> Result<Received, TransferError> {
    let mut chunk = next(&mut chunks).await?;
    let head: TransferHead =
        codec::decode(&chunk.head).map_err(|error| Status::invalid_argument(error.to_string()))?;
    check(&head)?;
    let mut receiver = begin(store, &head.announcement).await?;
    loop {
        receiver.write(chunk.offset, chunk.data).await?;
        if chunk.last {
            break;
        }
        chunk = next(&mut chunks).await?;
    }
    let meta = head.announcement.meta;
    let announced = meta.clone();
    let check = move |file: &SnapshotFile| {
        // The file may be intact although the state was corrupt in the sender's memory.
        let header = snapshots::read(file).map_err(|error| describe(&error))?.header;
        let same = header.meta == announced;
        same.then_some(()).ok_or_else(|| "its header differs from the announced one".to_owned())
    };
    let snapshot = receiver.finish(check).await?;
    Ok(Received { vote: head.vote, snapshot: Snapshot { meta, snapshot } })
}

/// openraft takes these for granted, and panics if they are wrong.
fn check(head: &TransferHead) -> Result<(), Status> {
    let last = last_log_id(&head.announcement.meta)?;
    if !head.vote.committed || head.vote.leader_id.term < last.committed_leader_id().term {
        return Err(Status::invalid_argument("the sender cannot have created this snapshot as a leader"));
    }
    Ok(())
}

async fn next(chunks: &mut Streaming<SnapshotChunk>) -> Result<SnapshotChunk, Status> {
    match timeout(IDLE_TIMEOUT, chunks.message()).await {
        Ok(Ok(Some(chunk))) => Ok(chunk),
        Ok(Ok(None)) => Err(Status::aborted("the snapshot ended before its last chunk")),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded("no snapshot chunk was received for a minute")),
    }
}
