//! Checks the volume store during drains, which stop a sandbox only if its volumes can move.

use std::time::Duration;

use futures::future::select_ok;
use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_statemachine::{State, StoreStatus};
use sandkeeper_store::{Store, StoreUrl};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;
use uuid::Uuid;

use super::mark::{RecordedStore, recorded_store};
use super::{RECHECK, StoreTasks};

/// The delay between checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long the store may take to respond.
const DEADLINE: Duration = Duration::from_secs(10);

/// The recorded store, while a drain needs it.
fn needed(state: &State) -> Option<RecordedStore> {
    state.has_draining_volumes().then(|| recorded_store(state)).flatten()
}

/// Succeeds if any of the stores has the cluster's marker.
async fn find_marker(stores: &[Store], cluster: Uuid, url: &str) -> Result<(), String> {
    if stores.is_empty() {
        return Err(format!("volume store {url} cannot be opened; see the leader's log"));
    }
    let reads = stores.iter().map(|store| Box::pin(store.require_marker(cluster, url)));
    match timeout(DEADLINE, select_ok(reads)).await {
        Ok(found) => found.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err(format!("volume store {url} has not responded within {} s", DEADLINE.as_secs())),
    }
}

impl StoreTasks {
    /// Runs until it is dropped or the node stops.
    pub(super) async fn check_for_drains(&self) {
        let replica = self.raft.replica();
        loop {
            self.knowledge.set_store_check(StoreStatus::Unchecked);
            let draining = replica.wait_for(Instant::now() + RECHECK, |view| needed(&view.state).is_some());
            let current = match draining.await {
                Ok(view) => needed(&view.state),
                Err(WaitError::Timeout { .. }) => None,
                Err(WaitError::Stopped) => return,
            };
            let Some(RecordedStore { cluster, url }) = &current else { continue };
            let stores = self.open_addresses(url).await;
            let mut was_available = true;
            while replica.look(|view| needed(&view.state)) == current {
                let result = find_marker(&stores, *cluster, url).await;
                if was_available && let Err(error) = &result {
                    mark(Mark::DrainWaitedForStore);
                    warn!(error, "drains move no sandbox with volumes until the volume store is available");
                }
                was_available = result.is_ok();
                self.knowledge.set_store_check(
                    result.map_or_else(StoreStatus::Unavailable, |()| StoreStatus::Available),
                );
                sleep(INTERVAL).await;
            }
        }
    }

    /// Opens the recorded store, and this node's store if it differs. That one may stand in for a dead address.
    async fn open_addresses(&self, recorded: &str) -> Vec<Store> {
        let own = self.config.volume_store.clone().filter(|own| own.to_string() != recorded);
        let mut stores = Vec::new();
        for url in recorded.parse::<StoreUrl>().ok().into_iter().chain(own) {
            match Store::open_existing(&url).await {
                Ok(store) => stores.push(store),
                Err(error) => warn!(%error, "cannot check the volume store"),
            }
        }
        stores
    }
}
