//! The task that starts the planner's steps and feeds their results back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::v1::VolumeStatus;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::guest_sync::GuestSync;
use crate::host::Host;
use crate::plan::{Inventory, PlannedStore, Running, Scope, State, overwrite};
use crate::step::{Fault, Step};
use crate::transfer::Stores;
use crate::{disk, simulated, store_check};

/// How often the planner runs while the agent has volumes and nothing else happens.
const TICK: Duration = Duration::from_millis(500);
/// The shortest time between updates of the status, outside reviews. It covers all volumes, and only heartbeats carry it.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// What the handles, the reconciler and the running steps share.
pub(crate) struct Shared {
    pub state: Mutex<State>,
    /// `None` for a simulated manager.
    pub host: Option<Arc<Host>>,
    pub guest_sync: GuestSync,
    pub stores: Stores,
    planned_store: watch::Sender<Option<PlannedStore>>,
    wake: Notify,
    /// Signals each pass of the planner.
    pub passes: watch::Sender<()>,
    pub inventory: watch::Sender<Inventory>,
    /// The volumes whose copies have changed since the inventory was last taken. It is locked before `inventory`.
    pub unreported: Mutex<Scope>,
    pub status: watch::Sender<VolumeStatus>,
}

impl Shared {
    pub(crate) fn new(state: State, host: Option<Arc<Host>>, stores: Stores) -> Self {
        Self {
            inventory: watch::Sender::new(state.inventory()),
            unreported: Mutex::new(Scope::All),
            status: watch::Sender::default(),
            planned_store: watch::Sender::default(),
            passes: watch::Sender::new(()),
            wake: Notify::new(),
            state: Mutex::new(state),
            guest_sync: GuestSync::default(),
            host,
            stores,
        }
    }

    /// Changes the state and wakes the planner.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.wake.notify_one();
        result
    }

    /// The caller holds the lock, so that an older report never replaces a newer one.
    pub(crate) fn publish(&self, state: &State) {
        let mut unreported = self.unreported.lock();
        self.inventory.send_if_modified(|inventory| state.update_inventory(inventory, &mut unreported));
        if state.is_review() {
            let planned = state.planned_store();
            self.planned_store.send_if_modified(|store| overwrite(store, planned));
            self.publish_status(state);
        }
    }

    fn publish_status(&self, state: &State) {
        let activities = state.status().activities;
        self.status.send_if_modified(|status| overwrite(&mut status.activities, activities));
    }

    /// Runs a pass of the planner whenever the state changes or a timer is due, until `stop` is cancelled.
    pub(crate) async fn reconcile(self: Arc<Self>, stop: CancellationToken) {
        let mut checks =
            Box::pin(store_check::run(&self.stores, self.planned_store.subscribe(), &self.status));
        let mut status_due: Option<Instant> = None;
        loop {
            let now = Instant::now();
            let deadline = {
                let mut state = self.state.lock();
                for running in state.start_steps(now) {
                    tokio::spawn(self.clone().run(running));
                }
                self.publish(&state);
                if status_due.is_some_and(|at| at <= now) {
                    status_due = None;
                    self.publish_status(&state);
                }
                // A transfer makes progress without waking the planner.
                if state.has_running_steps() {
                    status_due.get_or_insert(now + STATUS_INTERVAL);
                }
                state.narrow_scope();
                [state.needs_timer().then_some(now + TICK), state.next_retry(now), status_due]
                    .into_iter()
                    .flatten()
                    .min()
            };
            self.passes.send_replace(());
            tokio::select! {
                () = stop.cancelled() => return,
                () = &mut checks => return,
                () = self.wake.notified() => {
                    status_due.get_or_insert(Instant::now() + STATUS_INTERVAL);
                }
                () = async { tokio::time::sleep_until(deadline.unwrap_or(now).into()).await }, if deadline.is_some() => {}
            }
        }
    }

    async fn run(self: Arc<Self>, running: Running) {
        if let Step::Capture(capture) = &running.step
            && capture.has_guest()
        {
            self.guest_sync.run(&capture.record.volume_id, capture.record.attachment).await;
        }
        let result = if let Some(host) = &self.host {
            disk::execute(host, &self.stores, &running).await
        } else {
            let step = simulated::execute(&self.stores, &running);
            running.cancel.run_until_cancelled(step).await.unwrap_or(Err(Fault::Cancelled))
        };
        let step = running.step.key();
        if let Some(error) = self.update(|state| state.finish(running, result, Instant::now())) {
            mark(Mark::VolumeStepFailed);
            tracing::warn!(?step, error, "a volume operation failed");
        }
    }
}
