//! Stops a node whose leader lacks entries that this node has committed.
//!
//! That happens only if a majority has lost acknowledged entries, as when data directories are restored from disk snapshots.
//! openraft does not compare entries below the commit index, so this node would acknowledge entries that it does not have, and
//! later count as diverged. Either side may hold the only copy of its changes. The check cannot see a history that reuses
//! this node's term, or that arrives as a snapshot.

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use sandkeeper_control_log::raft_types::{LogId, TypeConfig};

use super::RaftNode;

impl RaftNode {
    /// Whether Raft may see this append. If not, the node stops.
    pub(in crate::raft) async fn keeps_commits(&self, append: &AppendEntriesRequest<TypeConfig>) -> bool {
        let raft = &self.inner.raft;
        let committed = raft.data_metrics().borrow_watched().local_committed;
        let Some(committed) = committed else { return true };
        let mut ids = append.prev_log_id.into_iter().chain(append.entries.iter().map(|entry| entry.log_id));
        if !ids.any(|id| contradicts(id, committed)) {
            return true;
        }
        // A deposed leader may have other entries. Raft rejects it by its term.
        let term = raft.with_raft_state(|state| state.vote_ref().leader_id.term).await;
        let Ok(term) = term else { return false };
        if append.vote.leader_id.term < term {
            return true;
        }
        self.local().fatal.report(format!(
            "the leader lacks log entries up to index {} that this node has committed, so the cluster has two histories, \
             probably because a majority of the control nodes started from older copies of their data directories; stop \
             all nodes, keep every data directory, and see \"Older data directories\" in docs/concepts/guarantees.md",
            committed.index
        ));
        false
    }
}

/// Whether no log can have both entries. Terms never decrease along a log.
fn contradicts(id: LogId, committed: LogId) -> bool {
    id.index <= committed.index && id != committed && (id.index == committed.index || id > committed)
}
