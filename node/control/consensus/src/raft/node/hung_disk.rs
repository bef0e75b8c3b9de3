//! Transfers leadership when the leader's disk hangs.
//!
//! openraft does not notice a hung disk: heartbeats need no disk, and the followers alone can commit entries. The
//! leader would continue with one replica fewer than it appears to have, and buffer writes in memory. It would fall
//! silent when the log's queue fills, or as soon as it must write a vote or a purge. Instead it transfers leadership
//! first, and remains a follower that responds when its disk does. This is safe: a late fsync is still valid, and a
//! failed one stops the node.

use std::time::Duration;

use sandkeeper_failpoints::{Mark, mark};
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::RaftNode;

/// Longer than any fsync on a working disk (half a second on a bad one), and within client timeouts.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(3);
/// The polling interval. Each check takes one lock.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of the transfer. If it fails, this node's silence triggers an election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftNode {
    /// Whether the log's disk hangs. The leader then keeps timing out and resending entries, which would all stay in
    /// memory.
    pub(in crate::raft) fn disk_hangs(&self) -> bool {
        self.disk_hangs_for().is_some()
    }

    /// How long the disk has been hung, if it is.
    fn disk_hangs_for(&self) -> Option<Duration> {
        self.inner.log.unfinished_for().filter(|unfinished| *unfinished >= HUNG_AFTER)
    }
}

/// Monitors the disk until cancelled.
pub(super) async fn watch(node: RaftNode) {
    let mut hangs_since: Option<Instant> = None;
    let mut handed_over_in = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(unfinished) = node.disk_hangs_for() else {
            if let Some(since) = hangs_since.take() {
                let seconds = since.elapsed().as_secs_f64();
                info!(seconds, "the log disk is responding again");
            }
            continue;
        };
        if hangs_since.is_none() {
            hangs_since = Some(Instant::now() - unfinished);
            error!(
                path = %node.inner.log.folder().display(),
                "the log disk is stalled: no write has completed for {HUNG_AFTER:?}; waiting for it"
            );
        }
        let term = node.status().term;
        // Only once per term: afterwards this node is silent or no longer leads.
        if node.leads() && handed_over_in != Some(term) {
            handed_over_in = Some(term);
            mark(Mark::LeaderDiskStalled);
            warn!(term, "the leader's disk is stalled; transferring leadership");
            if let Err(why) = node.hand_over(Instant::now() + TRANSFER_TIMEOUT).await {
                warn!(why, "leadership transfer failed");
            }
        }
    }
}
