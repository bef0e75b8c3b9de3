//! Confirming with a quorum that this node leads in a term.

use super::RaftNode;
use crate::raft::reads::ReadError;
use crate::raft_types::LogId;

impl RaftNode {
    /// Ends well if, after this call, a quorum took this node for the leader of `term`.
    ///
    /// # Errors
    /// If it leads no more, or in another term, or reaches no quorum.
    pub async fn confirm_leadership(&self, term: u64) -> Result<(), ReadError> {
        stands_in(self.inner.reads.as_leader().await?, term)
    }

    /// The same, for the heartbeats of agents: all that come within a tenth of a second share one round.
    ///
    /// # Errors
    /// As [`Self::confirm_leadership`].
    pub async fn confirm_heartbeats(&self, term: u64) -> Result<(), ReadError> {
        stands_in(self.inner.reads.as_leader_with_others().await?, term)
    }
}

/// A leader's read index stands in its own term: at least its first, blank entry does.
fn stands_in(read_index: LogId, term: u64) -> Result<(), ReadError> {
    if read_index.committed_leader_id().term == term {
        return Ok(());
    }
    Err(ReadError::NoLeader(format!("this node is no longer the leader of term {term}")))
}
