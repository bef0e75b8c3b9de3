//! Sends the leader's heartbeats.
//!
//! openraft uses one setting as both the interval and the timeout of heartbeats, and discards a late response. On an idle
//! cluster, only heartbeats confirm reads and leases, so none would be confirmed while responses take longer than the
//! interval. openraft's setting is therefore the timeout, and this timer sets the pace.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Raft, ServerState};
use sandkeeper_control_log::raft_types::TypeConfig;
use sandkeeper_control_settings::Config;
use tokio::time::sleep;

use crate::raft::state_machine::StateMachine;

/// How long a follower may take to respond. It gets no other heartbeat meanwhile, so this is well below the election timeout.
pub(super) fn timeout(config: &Config) -> Duration {
    config.heartbeat.max(config.election / 2)
}

/// Triggers a heartbeat every `interval` while this node leads, until Raft stops. openraft skips it during a leadership
/// transfer or after a loss of quorum, as it does its own.
pub(super) async fn run(raft: Raft<TypeConfig, StateMachine>, interval: Duration) {
    let mut server = raft.server_metrics();
    loop {
        let leads = server.borrow_and_update().state == ServerState::Leader;
        let running = if leads {
            sleep(interval).await;
            raft.trigger().heartbeat().await.is_ok()
        } else {
            server.changed().await.is_ok()
        };
        if !running {
            return;
        }
    }
}
