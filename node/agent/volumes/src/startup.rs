//! Recovers the volume directory when the manager starts, in the background if the first attempt fails.
//!
//! A program that a killed agent has left running can hold the directory's lock for half an hour. The agent must run
//! its other sandboxes meanwhile. The planner must see no plan before it knows the copies, so the calls that would
//! change its state are deferred.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sandkeeper_async::try_blocking;
use sandkeeper_proto::v1::{Transfer, TransferDirection, VolumeActivity, VolumePlan, VolumeStatus};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::plan::{LocalCopy, State};
use crate::reconcile::Shared;

/// The delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The bound on the error of an attempt. The status repeats it for each assignment.
const MAX_ERROR_CHARS: usize = 350;

/// A recovery that has not succeeded yet, and the calls that wait for it.
#[derive(Default)]
pub(crate) struct Pending {
    /// What the volumes wait for.
    pub reason: String,
    /// The newest plan.
    pub plan: Option<DeferredPlan>,
    /// The attachments that sandboxes use, once the runtime has named them.
    pub in_use: Option<Vec<(String, i64)>>,
}

pub(crate) struct DeferredPlan {
    pub cluster_id: String,
    pub plan: VolumePlan,
}

impl Pending {
    fn status(&self) -> VolumeStatus {
        let direction = TransferDirection::Upload.into();
        let transfer = Transfer { direction, error: self.reason.clone(), ..Transfer::default() };
        let assignments = self.plan.iter().flat_map(|deferred| &deferred.plan.assignments);
        let activities = assignments.map(|assignment| VolumeActivity {
            id: assignment.volume_id.clone(),
            transfer: Some(transfer.clone()),
            ..VolumeActivity::default()
        });
        VolumeStatus { activities: activities.collect(), store_error: None }
    }
}

/// Makes one attempt. Returns the planner's first state, or what the volumes wait for.
pub(crate) async fn recover(host: &Arc<Host>, capacity: u64) -> anyhow::Result<State> {
    let host = host.clone();
    let attempt = async { try_blocking(move || host.recover()).await? };
    let found = attempt.await.map_err(|error| {
        let error: String = format!("{error:#}").chars().take(MAX_ERROR_CHARS).collect();
        anyhow::anyhow!("recovering the agent's volumes: {error}")
    })?;
    let now = Instant::now();
    let copies = found.copies.into_iter().map(|copy| LocalCopy::new(copy.record, copy.is_mounted, now));
    Ok(State::new(capacity, copies.collect(), found.images, now))
}

/// The manager's pending recovery, if it has one.
#[derive(Clone)]
pub(crate) struct Startup {
    shared: Arc<Shared>,
    pending: watch::Sender<Option<Pending>>,
}

impl Startup {
    pub(crate) fn new(shared: Arc<Shared>, pending: Option<Pending>) -> Self {
        Self { shared, pending: watch::Sender::new(pending) }
    }

    /// What the volumes wait for. `None` once they are recovered.
    pub(crate) fn reason(&self) -> Option<String> {
        self.pending.borrow().as_ref().map(|pending| pending.reason.clone())
    }

    /// Waits until the volumes are recovered.
    pub(crate) async fn finished(&self) {
        // This handle keeps the channel open.
        let _ = self.pending.subscribe().wait_for(Option::is_none).await;
    }

    /// Changes the pending recovery. Returns `false` if there is none.
    pub(crate) fn defer(&self, change: impl FnOnce(&mut Pending)) -> bool {
        self.pending.send_if_modified(|pending| {
            let Some(pending) = pending else { return false };
            change(pending);
            self.shared.status.send_replace(pending.status());
            true
        })
    }

    /// Retries the recovery until it succeeds, and then runs the planner.
    pub(crate) async fn run(self, capacity: u64, stop: CancellationToken) {
        while let Some(previous) = self.reason()
            && let Some(host) = &self.shared.host
        {
            if stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await.is_none() {
                host.unlock();
                return;
            }
            match recover(host, capacity).await.map_err(|error| error.to_string()) {
                Ok(state) => self.finish(state, &stop),
                Err(reason) if reason != previous => {
                    tracing::warn!(reason, "volumes are not ready yet; retrying");
                    self.defer(|pending| pending.reason = reason);
                }
                Err(_) => {}
            }
        }
        self.shared.reconcile(stop).await;
    }

    /// Gives the planner its first state, with the deferred calls, unless the manager has shut down.
    fn finish(&self, mut recovered: State, stop: &CancellationToken) {
        self.pending.send_modify(|pending| {
            let Some(Pending { plan, in_use, .. }) = pending.take_if(|_| !stop.is_cancelled()) else {
                return;
            };
            if let Some(in_use) = in_use {
                recovered.recovered(&in_use);
            }
            if let Some(DeferredPlan { cluster_id, plan }) = plan {
                recovered.apply(&cluster_id, plan);
            }
            let mut state = self.shared.state.lock();
            *state = recovered;
            self.shared.publish(&state);
            // The inventory is due even if it is still empty.
            self.shared.inventory.send_modify(|_| {});
            tracing::info!("recovered the volumes");
        });
    }
}
