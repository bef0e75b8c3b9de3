//! Confirming with a quorum that this node leads in a term.

use sandkeeper_control_log::raft_types::LogId;

use super::RaftNode;
use crate::raft::reads::ReadError;

impl RaftNode {
    /// Succeeds if a quorum confirms this node as the leader of `term` after this call.
    ///
    /// # Errors
    /// If it does not lead in that term, or reaches no quorum.
    pub async fn confirm_leadership(&self, term: u64) -> Result<(), ReadError> {
        require_term(self.inner.reads.as_leader().await?, term)
    }

    /// Like [`Self::confirm_leadership`], for agent heartbeats. All calls within 100 ms share one round.
    ///
    /// # Errors
    /// As [`Self::confirm_leadership`].
    pub async fn confirm_heartbeats(&self, term: u64) -> Result<(), ReadError> {
        require_term(self.inner.reads.as_leader_batched().await?, term)
    }
}

/// A leader's read index is always in its own term, which has at least its initial blank entry.
fn require_term(read_index: LogId, term: u64) -> Result<(), ReadError> {
    if read_index.committed_leader_id().term == term {
        return Ok(());
    }
    Err(ReadError::NoLeader(format!("this node is no longer the leader of term {term}")))
}
