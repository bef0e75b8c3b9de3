//! The leader's tasks in the volume store: recording its URL in the state, and collecting garbage.

mod collect;
mod record;

use std::sync::Arc;

use sandkeeper_statemachine::State;
use sandkeeper_store::{CheckpointRef, Store, StoreUrl};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use crate::clock::Clocks;
use crate::commands::Commands;
use crate::config::Config;
use crate::metrics::Metrics;
use crate::raft::{LeaderTerm, RaftNode};

/// What the tasks need from the rest of the node.
pub(crate) struct StoreTasks {
    pub(crate) raft: RaftNode,
    pub(crate) commands: Commands,
    pub(crate) clocks: Clocks,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) config: Config,
}

impl StoreTasks {
    /// Checks this node's store once, and runs the leader's tasks in each term in which the node leads, until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let check = async {
            if let Some(url) = &self.config.volume_store {
                check(url).await;
            }
        };
        stop.run_until_cancelled(async { tokio::join!(check, self.follow_leadership()) }).await;
    }

    async fn follow_leadership(&self) {
        let mut leads = self.raft.leadership();
        loop {
            let leadership = *leads.borrow_and_update();
            let lead = async {
                if let Some(LeaderTerm { term }) = leadership {
                    tokio::join!(self.record(term), self.collect_periodically(term));
                }
                std::future::pending().await
            };
            tokio::select! {
                changed = leads.changed() => if changed.is_err() { return },
                () = lead => {}
            }
        }
    }
}

/// Logs whether the store works. The node runs either way, because most of its work needs no store.
async fn check(url: &StoreUrl) {
    match async { Store::open(url).await?.check().await }.await {
        Ok(()) => info!(%url, "the volume store is reachable and writable"),
        Err(error) => error!(
            %url,
            %error,
            "cannot use the volume store; check its URL, and the credentials in this node's environment"
        ),
    }
}

/// The checkpoints that volumes and snapshots refer to.
fn referenced(state: &State) -> impl Iterator<Item = CheckpointRef> {
    let checkpoints = state.referenced_checkpoints();
    checkpoints
        .map(|checkpoint| CheckpointRef { name: checkpoint.name.clone(), digest: checkpoint.digest.clone() })
}
