//! The leader's tasks in the volume store: recording its URL in the state, marking it, collecting garbage,
//! checking for damage, and searching it after a restore.

mod availability;
mod blobs;
mod collect;
mod inspect;
mod mark;
mod record;
mod replacement;
mod scrub;
mod search;

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_control_consensus::clock::Clocks;
use sandkeeper_control_consensus::raft::{RaftNode, while_leading};
use sandkeeper_control_metrics::Metrics;
use sandkeeper_control_settings::Config;
use sandkeeper_control_wire::stored;
use sandkeeper_statemachine::State;
use sandkeeper_store::{CheckpointRef, Store};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use crate::commands::Commands;
use crate::decider::LeaderKnowledge;

pub use self::blobs::inherited_blobs;
pub use self::inspect::{Failure, Finding, Inspector};
pub use self::search::is_search_due;

/// How long a linearizable read may take.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// The delay after a read or a command that found no leader.
const RETRY: Duration = Duration::from_millis(200);

/// The delay before a store is checked again.
const RECHECK: Duration = Duration::from_secs(60);

/// What the tasks need from the rest of the node.
pub struct StoreTasks {
    pub raft: RaftNode,
    pub commands: Commands,
    pub clocks: Clocks,
    pub metrics: Arc<Metrics>,
    pub config: Config,
    pub knowledge: LeaderKnowledge,
}

impl StoreTasks {
    /// Checks this node's store once, and runs the leader's tasks in each term in which the node leads, until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let leading = while_leading(self.raft.leadership(), &stop, |term| self.lead(term));
        tokio::join!(stop.run_until_cancelled(Box::pin(self.check())), leading);
    }

    /// Logs whether this node's store works, once the node has caught up with its cluster. The node runs either way.
    async fn check(&self) {
        let Some(url) = &self.config.volume_store else { return };
        let has_data = loop {
            if let Ok(view) = self.raft.read_index(Instant::now() + READ_DEADLINE).await
                && view.state.cluster().is_some()
            {
                let is_recorded = view.state.volume_store() == Some(&url.to_string());
                break is_recorded
                    && (view.state.referenced_checkpoints().next().is_some()
                        || view.state.blobs().next().is_some());
            }
            sleep(RETRY).await;
        };
        // A directory that should have checkpoints is never created: its share may not be mounted.
        let store = if has_data { Store::open_existing(url).await } else { Store::open(url).await };
        match async { store?.check().await }.await {
            Ok(()) => info!(%url, "the volume store is reachable and writable"),
            Err(error) => error!(
                %url,
                %error,
                "cannot use the volume store; check its URL, and the credentials in this node's environment"
            ),
        }
    }

    async fn lead(&self, term: u64) {
        tokio::join!(
            self.record(term),
            self.keep_marked(),
            self.collect_periodically(term),
            Box::pin(self.scrub_periodically()),
            Box::pin(self.collect_catalogs(term)),
            Box::pin(self.adopt_blobs()),
            Box::pin(self.search_after_restore(term)),
            self.check_for_drains()
        );
    }
}

/// The checkpoints that volumes and snapshots refer to.
fn referenced(state: &State) -> impl Iterator<Item = CheckpointRef> {
    state.referenced_checkpoints().map(stored)
}
