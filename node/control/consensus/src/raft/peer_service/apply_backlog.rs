//! Slows down appends to a follower that stores entries faster than it applies them.
//!
//! openraft reads committed entries into memory ahead of the state machine, and limits only their number. A node that
//! catches up on large entries would hold gigabytes.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use sandkeeper_control_log::raft_types::TypeConfig;
use tokio::time::Instant;

use crate::raft::codec::entries_bytes;
use crate::replica::Replica;

/// After this many bytes, a stream waits until the entries that it has committed are applied.
const MAX_BYTES: usize = 16 << 20;
/// The longest wait. It is well below the time after which the leader gives up on the stream.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// What one stream of appends has delivered since it last waited.
#[derive(Default)]
pub(super) struct ApplyBacklog {
    bytes: usize,
    /// The last delivered entry that is committed.
    committed: Option<u64>,
}

impl ApplyBacklog {
    /// Returns when Raft may see this append.
    pub(super) async fn admit(&mut self, append: &AppendEntriesRequest<TypeConfig>, replica: &Replica) {
        if self.bytes >= MAX_BYTES
            && let Some(index) = self.committed
        {
            // The append goes on after a timeout too.
            let _ = replica.wait_applied_index(index, Instant::now() + MAX_WAIT).await;
            self.bytes = 0;
        }
        self.bytes += entries_bytes(&append.entries);
        let last = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
        self.committed = last.min(append.leader_commit).map(|id| id.index);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use openraft::EntryPayload;
    use sandkeeper_control_log::raft_types::{LogEntry, LogId, Vote};

    use super::*;
    use crate::replica::{Publisher, View};

    #[tokio::test]
    async fn a_full_backlog_waits_only_for_committed_entries() {
        let (publisher, replica) = Publisher::new();
        let id = |index| LogId::new(1.into(), index);
        let mut backlog = ApplyBacklog { bytes: MAX_BYTES - 1, committed: None };
        let mut admits = |index| {
            let append = AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: Some(id(index - 1)),
                leader_commit: Some(id(7)),
                entries: vec![LogEntry { log_id: id(index), payload: EntryPayload::Blank }],
            };
            backlog.admit(&append, &replica).now_or_never().is_some()
        };
        assert!(admits(9) && !admits(10));
        publisher.publish(View { applied: Some(id(7)), ..View::clone(&replica.view()) });
        assert!(admits(10));
    }
}
