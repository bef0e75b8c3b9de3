//! Decides when to take a snapshot. A restart replays the log since the newest snapshot, but each snapshot rewrites the
//! whole state. The log may therefore grow by a fraction of the snapshot's size, which is smaller while there is little to do.

use std::time::Duration;

use openraft::Raft;
use sandkeeper_control_log::raft_types::TypeConfig;
use sandkeeper_control_log::storage::space::DiskSpace;
use sandkeeper_failpoints::{Mark, mark};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::raft::snapshots::SnapshotState;
use crate::raft::state_machine::StateMachine;

/// openraft can lose a trigger (#1829). It is repeated if no snapshot has begun after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
/// How often the disk space is checked again for a postponed snapshot.
const SPACE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the log's growth is checked. Waking up for every entry would cost a busy node more.
const TICK: Duration = Duration::from_millis(100);

/// A busy node writes at most this many bytes of snapshots for each byte of log.
const BUSY_AMPLIFICATION: u64 = 4;
/// The amplification while the state grows. A snapshot then shortens a restart little, because it holds most of what the log does.
const GROWING_AMPLIFICATION: u64 = 1;
/// The state counts as growing if a snapshot exceeds the previous one by this part.
const GROWTH_DIVISOR: u64 = 16;
/// The amplification of a quiet node.
const QUIET_AMPLIFICATION: u64 = 16;
/// A node is quiet if it takes longer than [`QUIET_AFTER`] to apply this many bytes.
const QUIET_BYTES: u64 = 256 * 1024;
const QUIET_AFTER: Duration = Duration::from_secs(2);

/// Tracks the write load, to find how far the log may grow.
struct Policy {
    min_log_bytes: u64,
    /// When the last [`QUIET_BYTES`] were complete.
    busy_at: Instant,
    /// The applied bytes at that time.
    bytes_when_busy: u64,
    /// The size of the newest snapshot.
    snapshot_bytes: u64,
    is_growing: bool,
}

impl Policy {
    fn new(min_log_bytes: u64, now: Instant, applied_bytes: u64, snapshot_bytes: u64) -> Self {
        Self {
            min_log_bytes,
            busy_at: now,
            bytes_when_busy: applied_bytes,
            snapshot_bytes,
            is_growing: false,
        }
    }

    fn log_limit(&mut self, now: Instant, applied_bytes: u64, snapshot_bytes: u64) -> u64 {
        if applied_bytes - self.bytes_when_busy >= QUIET_BYTES {
            self.busy_at = now;
            self.bytes_when_busy = applied_bytes;
        }
        if snapshot_bytes != self.snapshot_bytes {
            let before = std::mem::replace(&mut self.snapshot_bytes, snapshot_bytes);
            self.is_growing = before > 0 && snapshot_bytes > before + before / GROWTH_DIVISOR;
        }
        let amplification = if now - self.busy_at > QUIET_AFTER {
            QUIET_AMPLIFICATION
        } else if self.is_growing {
            GROWING_AMPLIFICATION
        } else {
            BUSY_AMPLIFICATION
        };
        self.min_log_bytes.max(snapshot_bytes / amplification)
    }
}

/// Triggers snapshots until `cancel`, or until Raft stops. A failed snapshot stops the node, so one that may not fit on the
/// disk is postponed. Nothing is purged meanwhile.
pub(super) async fn run(
    raft: Raft<TypeConfig, StateMachine>,
    snapshots: SnapshotState,
    space: DiskSpace,
    log_bytes: u64,
    cancel: CancellationToken,
) {
    let mut not_before = Instant::now();
    let mut postponed = false;
    let mut policy =
        Policy::new(log_bytes, Instant::now(), snapshots.applied_bytes(), snapshots.newest_bytes());
    loop {
        let limit = policy.log_limit(Instant::now(), snapshots.applied_bytes(), snapshots.newest_bytes());
        let due = snapshots.is_due(limit);
        let wait = not_before.saturating_duration_since(Instant::now());
        if due && wait.is_zero() {
            if let Err(why) = snapshots.check_disk_space(&space) {
                if !postponed {
                    mark(Mark::SnapshotPostponed);
                    tracing::warn!(%why, "postponing a snapshot until there is enough disk space");
                }
                postponed = true;
                not_before = Instant::now() + SPACE_INTERVAL;
                continue;
            }
            postponed = false;
            tracing::info!(bytes = snapshots.bytes_since(), "a snapshot is due");
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            not_before = Instant::now() + REPEAT_AFTER;
            continue;
        }
        let pause = if due { wait } else { TICK };
        if cancel.run_until_cancelled(sleep(pause)).await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_may_grow_further_under_load_and_always_to_the_minimum() {
        const MIB: u64 = 1 << 20;
        let start = Instant::now();
        let mut policy = Policy::new(16 * MIB, start, 0, 1_600 * MIB);
        let mut limit = |second, applied, snapshot| {
            policy.log_limit(start + Duration::from_secs(second), applied, snapshot * MIB) / MIB
        };
        assert_eq!(limit(1, MIB, 1_600), 400);
        assert_eq!(limit(2, MIB + 100, 1_600), 400);
        assert_eq!(limit(4, MIB + 200, 1_600), 100);
        assert_eq!(limit(5, MIB + 300, 1), 16);
        assert_eq!(limit(6, 2 * MIB, 1_600), 1_600, "the state grows");
        assert_eq!(limit(7, 3 * MIB, 1_640), 410);
        assert_eq!(limit(8, 4 * MIB, 2_400), 2_400);
        assert_eq!(limit(11, 4 * MIB, 2_400), 150);
    }
}
