//! Writes the data directory of the recovered cluster.

use std::io;
use std::path::Path;

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use sandkeeper_control_consensus::raft::snapshots;
use sandkeeper_control_consensus::security::marker;
use sandkeeper_control_log::raft_types::{EntryData, LogEntry, LogId, Vote};
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use sandkeeper_statemachine::Timestamp;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::RecoverError;
use crate::backup::{only_voter, with_new_cluster_id};
use crate::inspect::{InspectError, WholeLog, copy_directory};

/// Copies the log of `from` to `to`, and adds entries for the new cluster ID and for this node as the only voter.
pub(super) fn write(
    from: &Path,
    to: &Path,
    name: &str,
    mut whole: WholeLog,
    now_nanos: i64,
    cancel: &CancellationToken,
) -> Result<(), RecoverError> {
    let old = whole.view();
    let last = old.applied.ok_or_else(|| io::Error::other("the log is empty"))?;
    let term = whole.bounds.term.max(last.committed_leader_id().term) + 1;
    let cluster_id = Uuid::new_v4();
    let node_id = rand::random_range(1..=u64::MAX);
    let restoring_entries = with_new_cluster_id(old.state, cluster_id, Timestamp(now_nanos), term)?.entries;
    let payloads = restoring_entries
        .into_iter()
        .map(|entry| EntryPayload::Normal(EntryData::new(entry)))
        .chain([EntryPayload::Membership(only_voter(node_id, name)?)]);
    let log_id = |offset: u64| LogId::new(term.into(), last.index() + offset);
    let entries: Vec<_> =
        (1..).zip(payloads).map(|(offset, payload)| LogEntry { log_id: log_id(offset), payload }).collect();
    entries.iter().try_for_each(|entry| whole.apply(entry))?;
    let new = whole.view();
    let end = log_id(entries.len() as u64);

    if whole.has_history {
        copy_directory(&from.join("log"), &to.join("log"), cancel).map_err(|error| match error {
            InspectError::Copy { source, .. } => RecoverError::from(source),
            other => other.into(),
        })?;
    }
    let mut log = LogStore::open(&to.join("log"), LogOptions::default())?;
    Builder::new_current_thread().build()?.block_on(async {
        let extended = async {
            log.save_vote(&Vote::new(term, node_id)).await?;
            if !whole.has_history {
                log.purge(last).await?;
            }
            log.blocking_append(entries).await.map_err(|error| io::Error::other(error.to_string()))?;
            log.save_committed(Some(end)).await?;
            // The old entries stay as history, but Raft must never send them: a node that applied them would take the
            // old cluster ID. New nodes get the snapshot, and fetch the history.
            log.purge(end).await
        };
        let extended = extended.await;
        extended.and(log.shutdown().await.map_err(io::Error::from))
    })?;
    snapshots::write(&SnapshotStore::open(&to.join("snapshots"))?, &new, &whole.checkpoints)?;
    if new.state.is_secured() {
        marker::write(to)?;
    }
    NodeIdentity { node_id, cluster_id: Some(cluster_id.to_string()), name: name.to_owned() }.save(to)?;
    if cancel.is_cancelled() { Err(InspectError::Cancelled.into()) } else { Ok(()) }
}
