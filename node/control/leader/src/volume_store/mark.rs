//! Keeps the cluster's marker in the recorded store. Agents upload only to a store that has it.

use std::time::Duration;

use sandkeeper_async::Backoff;
use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_statemachine::State;
use sandkeeper_store::{Store, StoreUrl};
use tokio::time::Instant;
use tracing::{error, warn};
use uuid::Uuid;

use super::{Failure, RECHECK, StoreTasks};

/// The first retries are quick and silent, because this node may still be creating a directory store.
const FIRST_RETRY: Duration = Duration::from_millis(25);
const SILENT_RETRY: Duration = Duration::from_millis(500);
const MAX_RETRY: Duration = Duration::from_secs(2);

/// The cluster and the store URL that a marker names. A restore changes the cluster, and a store replacement the URL.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RecordedStore {
    pub(super) cluster: Uuid,
    pub(super) url: String,
}

pub(super) fn recorded_store(state: &State) -> Option<RecordedStore> {
    Some(RecordedStore { cluster: state.cluster()?.id, url: state.volume_store()?.to_owned() })
}

async fn mark_recorded(cluster: Uuid, url: &str) -> Result<(), Failure> {
    Ok(Store::open_existing(&url.parse()?).await?.mark(cluster, url).await?)
}

impl StoreTasks {
    /// Runs until it is dropped or the node stops. A marker that was deleted is written again.
    pub(super) async fn keep_marked(&self) {
        let replica = self.raft.replica();
        let mut backoff = Backoff::new(FIRST_RETRY, MAX_RETRY);
        let mut next_report = Instant::now();
        loop {
            let current = replica.look(|view| recorded_store(&view.state));
            let mut delay = RECHECK;
            if let Some(RecordedStore { cluster, url }) = &current
                && let Err(error) = mark_recorded(*cluster, url).await
            {
                if backoff.peek() > SILENT_RETRY && Instant::now() >= next_report {
                    error!(%url, %error, "cannot mark the volume store; agents upload nothing to an unmarked store");
                    if let Some(own) = self.config.volume_store.as_ref().filter(|own| own.to_string() != *url)
                        && let Err(error) = self.mark_stand_in(own, *cluster, url).await
                    {
                        warn!(url = %own, %error, "this node's volume store cannot stand in for the recorded one");
                    }
                    next_report = Instant::now() + RECHECK;
                }
                delay = backoff.advance();
            } else {
                backoff.reset();
            }
            let changed =
                replica.wait_for(Instant::now() + delay, |view| recorded_store(&view.state) != current);
            if let Err(WaitError::Stopped) = changed.await {
                return;
            }
        }
    }

    /// Marks this node's store in place of a recorded one that is unreachable, if it has every checkpoint.
    ///
    /// The URL cannot be replaced while uploads are open. Without this marker, a cluster that was restored or started
    /// with a dead address could never finish them, even on agents that are given the new address.
    async fn mark_stand_in(&self, own: &StoreUrl, cluster: Uuid, recorded: &str) -> Result<(), Failure> {
        let store = Store::open_existing(own).await?;
        if store.require_marker(cluster, recorded).await.is_err() {
            self.check_replacement(own).await?;
            store.mark(cluster, recorded).await?;
        }
        Ok(())
    }
}
