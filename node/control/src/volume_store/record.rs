//! Records the leader's `--volume-store` in the state.

use std::collections::HashSet;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use sandkeeper_statemachine::{Actor, Command, Request, Term, VOLUMES_SINCE, VolumeCommand};
use sandkeeper_store::{CheckpointRef, Store, StoreUrl};
use tokio::time::{Instant, sleep};
use tracing::{debug, error, info};

use super::{RETRY, StoreTasks, referenced};
use crate::commands::SubmitError;
use crate::replica::WaitError;

/// How long a decision may take, and the length of one wait for the cluster version.
const DEADLINE: Duration = Duration::from_secs(10);
/// The delay before a store that cannot replace the recorded one is checked again.
const RECHECK: Duration = Duration::from_secs(60);
/// The most requests to the new store at once.
const CONCURRENT_REQUESTS: usize = 16;
/// How often the checkpoints that were recorded during the check are checked in turn. A busy cluster always has some.
const PASSES: usize = 3;

impl StoreTasks {
    /// Returns once the state has this node's store, or at once if the node has none.
    pub(super) async fn record(&self, term: Term) {
        let Some(url) = &self.config.volume_store else { return };
        let (replica, text) = (self.raft.replica(), url.to_string());
        loop {
            let deadline = Instant::now() + DEADLINE;
            let upgraded = replica.wait_for(deadline, |view| view.state.cluster_version() >= VOLUMES_SINCE);
            let recorded = match upgraded.await {
                Ok(view) => view.state.volume_store().map(str::to_owned),
                Err(WaitError::Timeout { .. }) => continue,
                Err(WaitError::Stopped) => return,
            };
            if recorded.as_ref() == Some(&text) {
                return;
            }
            if let Some(recorded) = recorded
                && let Err(why) = self.check_replacement(url).await
            {
                error!(
                    "cannot replace the volume store {recorded} with {url}: {why}; copy all objects to the new store, \
                     or set --volume-store to the recorded URL"
                );
                sleep(RECHECK).await;
                continue;
            }
            let command = Command::Volume(Box::new(VolumeCommand::ConfigureStore { url: text.clone() }));
            let request = Request { actor: Actor::Leader, id: None, command };
            match self.commands.submit_in_term(term, request, Instant::now() + DEADLINE).await {
                Ok(_) => return info!(%url, "recorded the volume store"),
                Err(SubmitError::Rejected(why)) => {
                    return error!(%url, %why, "cannot record the volume store");
                }
                Err(error) => debug!(%error, "the volume store is not recorded yet; retrying"),
            }
            sleep(RETRY).await;
        }
    }

    /// Succeeds if the store has every checkpoint that the state refers to.
    async fn check_replacement(&self, url: &StoreUrl) -> Result<(), String> {
        let store = Store::open(url).await.map_err(|error| error.to_string())?;
        let mut checked = HashSet::new();
        for _ in 0..PASSES {
            let state = self.raft.replica().state();
            let new: Vec<_> = referenced(&state).filter(|found| checked.insert(found.name.clone())).collect();
            drop(state);
            let checks = stream::iter(new).map(|checkpoint| require(&store, checkpoint));
            checks.buffer_unordered(CONCURRENT_REQUESTS).try_collect::<()>().await?;
        }
        Ok(())
    }
}

async fn require(store: &Store, checkpoint: CheckpointRef) -> Result<(), String> {
    match store.contains(&checkpoint).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("it lacks the checkpoint {}", checkpoint.name)),
        Err(error) => Err(error.to_string()),
    }
}
