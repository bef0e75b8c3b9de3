//! Records the leader's `--volume-store` in the state.

use std::time::Duration;

use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_statemachine::{Actor, Command, Rejection, Request, Term, VOLUMES_SINCE, VolumeCommand};
use tokio::time::{Instant, sleep};
use tracing::{debug, error, info, warn};

use super::{RECHECK, RETRY, StoreTasks};
use crate::commands::SubmitError;

/// How long a decision may take, and the length of one wait for the cluster version.
const DEADLINE: Duration = Duration::from_secs(10);

impl StoreTasks {
    /// Returns once the state has this node's store, or at once if the node has none.
    pub(super) async fn record(&self, term: Term) {
        let Some(url) = &self.config.volume_store else { return };
        let replica = self.raft.replica();
        let text = url.to_string();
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
            if let Some(recorded) = recorded {
                self.until_uploads_are_closed(&recorded, url).await;
                if let Err(why) = self.check_replacement(url).await {
                    error!(
                        "cannot replace the volume store {recorded} with {url}: {why}; copy all objects to the new \
                         store, or set --volume-store to the recorded URL"
                    );
                    sleep(RECHECK).await;
                    continue;
                }
            }
            let command = Command::Volume(Box::new(VolumeCommand::ConfigureStore { url: text.clone() }));
            let request = Request { actor: Actor::Leader, id: None, command };
            match self.commands.submit_in_term(term, request, Instant::now() + DEADLINE).await {
                Ok(_) => return info!(%url, "recorded the volume store"),
                // A volume was pinned during the check.
                Err(SubmitError::Rejected(why @ Rejection::FailedPrecondition(_))) => {
                    warn!(%url, %why, "cannot record the volume store yet; retrying");
                }
                Err(SubmitError::Rejected(why)) => {
                    return error!(%url, %why, "cannot record the volume store");
                }
                Err(error) => debug!(%error, "the volume store is not recorded yet; retrying"),
            }
            sleep(RETRY).await;
        }
    }
}
