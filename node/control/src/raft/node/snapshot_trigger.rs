//! When a snapshot is made: after so many bytes of log, not after so many entries.

use std::time::Duration;

use openraft::Raft;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::raft::snapshots::SnapshotState;
use crate::raft::state_machine::StateMachine;
use crate::raft_types::TypeConfig;
use crate::storage::space::DiskSpace;

/// A trigger can get lost in openraft (#1829). If no snapshot is being made by then, it is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

/// How often it is looked whether there is disk space for a snapshot that is due.
const LOOK: Duration = Duration::from_secs(5);

/// How often it is looked whether one is due: a disk writes far less than the limit meanwhile, and to be woken by every entry would cost
/// a busy node more.
const TICK: Duration = Duration::from_millis(100);

/// Triggers snapshots until `cancel`, or until Raft stops. One for which there is no disk space is put off: nothing is purged
/// meanwhile, and the node goes on, while a snapshot that fails stops it.
pub(super) async fn run(
    raft: Raft<TypeConfig, StateMachine>,
    snapshots: SnapshotState,
    space: DiskSpace,
    log_bytes: u64,
    cancel: CancellationToken,
) {
    let mut quiet_until = Instant::now();
    let mut put_off = false;
    loop {
        let due = snapshots.is_due(log_bytes);
        let wait = quiet_until.saturating_duration_since(Instant::now());
        if due && wait.is_zero() {
            if let Err(why) = snapshots.check_disk_space(&space) {
                if !put_off {
                    tracing::warn!(%why, "postponing a snapshot until there is enough disk space");
                }
                (put_off, quiet_until) = (true, Instant::now() + LOOK);
                continue;
            }
            put_off = false;
            tracing::info!(bytes = snapshots.bytes_since(), "a snapshot is due");
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            quiet_until = Instant::now() + REPEAT_AFTER;
            continue;
        }
        let pause = if due { wait } else { TICK };
        if cancel.run_until_cancelled(sleep(pause)).await.is_none() {
            return;
        }
    }
}
