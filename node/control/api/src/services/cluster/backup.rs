//! `Backup`: takes a snapshot on this node and streams it.

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use sandkeeper_control_consensus::raft::snapshots::SnapshotHeader;
use sandkeeper_control_log::storage::describe;
use sandkeeper_control_log::storage::snapshot::SnapshotFile;
use sandkeeper_proto::v1;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::{fault, shutting_down};

/// The maximum message size. Clients accept 4 MiB, but smaller chunks limit the memory of concurrent backups.
const CHUNK_BYTES: usize = 256 * 1024;

pub(in crate::services) type BackupStream = BoxStream<'static, Result<v1::BackupResponse, Status>>;

impl Api {
    /// A snapshot that contains everything that was acknowledged before the call.
    pub(in crate::services) async fn stream_backup(&self, call: Call) -> Result<BackupStream, Status> {
        self.escrow_for_backup(call.actor.clone(), call.deadline).await;
        let read = self.read(None, call.deadline).await?;
        self.unless_stopped(self.snapshot(call.deadline)).await??;
        let parts = self.parts();
        let file = parts.raft.newest_snapshot().ok_or_else(|| fault("the snapshot is missing"))?;
        let digests = SnapshotHeader::read(&file).map_err(|error| fault(&error.to_string()))?.digests();
        let header = v1::BackupHeader {
            cluster_id: read.state.cluster().map_or_default(|cluster| cluster.id.to_string()),
            revision: digests.revision,
            history_digest: digests.history.to_string(),
            state_digest: digests.state.to_string(),
            bytes: file.length(),
            volume_retention_seconds: parts.volume_retention.as_secs(),
        };
        let first = v1::BackupResponse { header: Some(header), data: Vec::new() };
        Ok(stream::once(async { Ok(first) }).chain(bytes(file, parts.stop.clone())).boxed())
    }
}

/// Streams the file until it ends or the node stops.
fn bytes(file: SnapshotFile, stop: CancellationToken) -> BackupStream {
    let next = |state: Option<(SnapshotFile, u64, CancellationToken)>| async {
        let (file, offset, stop) = state?;
        match stop.run_until_cancelled(file.read_chunk(offset, CHUNK_BYTES)).await {
            None => Some((Err(shutting_down()), None)),
            Some(Err(error)) => Some((Err(fault(&describe(&error))), None)),
            Some(Ok(chunk)) if chunk.is_empty() => None,
            Some(Ok(chunk)) => {
                let end = offset + chunk.len() as u64;
                let message = v1::BackupResponse { header: None, data: chunk.into() };
                Some((Ok(message), Some((file, end, stop))))
            }
        }
    };
    stream::unfold(Some((file, 0, stop)), next).boxed()
}
