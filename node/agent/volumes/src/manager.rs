//! The public handle of the volume manager.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sandkeeper_async::try_blocking;
use sandkeeper_proto::v1::{VolumePlan, VolumeStatus};
use sandkeeper_store::Relay;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::Config;
use crate::error::MountError;
use crate::host::{self, Host, Kernel, Overflow};
use crate::plan::{Access, Inventory, MountWait, Scope, State};
use crate::reconcile::Shared;
use crate::simulated;
use crate::startup::{self, DeferredPlan, Pending, Startup};
use crate::step::Mounted;
use crate::transfer::Stores;

/// A mount fails after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a shutdown waits for running steps and unmounts.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to the volume manager. The manager runs until `shutdown`, or until the last handle is dropped.
#[derive(Clone)]
pub struct Volumes {
    shared: Arc<Shared>,
    startup: Startup,
    capacity: u64,
    stop: CancellationToken,
    _stop_on_drop: Arc<DropGuard>,
}

impl std::fmt::Debug for Volumes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volumes").field("capacity", &self.capacity).finish_non_exhaustive()
    }
}

/// Withdraws a call of `mount` when its future is dropped.
struct Ticket<'a> {
    shared: &'a Shared,
    number: u64,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.shared.update(|state| state.remove_waiter(self.number));
    }
}

impl Volumes {
    /// Starts the manager and recovers from its previous run. A volume that is found mounted counts as in use
    /// until [`Self::recovered`] or [`Self::release`] says otherwise.
    ///
    /// A recovery that fails is retried in the background; see [`Self::is_recovering`].
    pub async fn open(config: Config) -> io::Result<Self> {
        let Config { dir, capacity_bytes, store_url, reserve } = config;
        let prepare = move || {
            let capacity = capacity_bytes.map_or_else(|| host::default_capacity(&dir), Ok)?;
            Ok::<_, io::Error>((capacity, Arc::new(Host::new(&dir)?.with_reserve(reserve))))
        };
        let (capacity, host) = try_blocking(prepare).await??;
        Ok(Self::recover(host, capacity, store_url).await)
    }

    /// Like [`Self::open`], on a simulator's kernel.
    #[doc(hidden)]
    pub async fn modelled(dir: PathBuf, kernel: Arc<dyn Kernel>) -> Self {
        let capacity = kernel.space().total / 4;
        Self::recover(Arc::new(Host::on(dir, Some(kernel))), capacity, None).await
    }

    async fn recover(host: Arc<Host>, capacity: u64, store_url: Option<String>) -> Self {
        let (state, pending) = match startup::recover(&host, capacity).await {
            Ok(state) => (state, None),
            Err(error) => {
                let reason = error.to_string();
                tracing::warn!(reason, "volumes are not ready yet; retrying in the background");
                let empty = State::new(capacity, Vec::new(), None, Instant::now());
                (empty, Some(Pending { reason, ..Pending::default() }))
            }
        };
        Self::start(Shared::new(state, Some(host), Stores::new(store_url)), capacity, pending)
    }

    /// Starts a manager that needs neither root nor a disk. Its checkpoints are real, and repeat the data of their
    /// parents. It must be called within a tokio runtime.
    pub fn simulated(config: Config) -> Self {
        let capacity = config.capacity_bytes.unwrap_or(simulated::DEFAULT_CAPACITY);
        let state = State::new(capacity, Vec::new(), None, Instant::now());
        Self::start(Shared::new(state, None, Stores::new(config.store_url)), capacity, None)
    }

    fn start(shared: Shared, capacity: u64, pending: Option<Pending>) -> Self {
        let shared = Arc::new(shared);
        let stop = CancellationToken::new();
        let startup = Startup::new(shared.clone(), pending);
        tokio::spawn(startup.clone().run(capacity, stop.clone()));
        Self { shared, startup, capacity, _stop_on_drop: Arc::new(stop.clone().drop_guard()), stop }
    }

    /// Makes the manager reach the store only through `relay`. Call it once, before the first plan.
    pub fn relay_through(&self, relay: Arc<dyn Relay>) {
        self.shared.stores.relay.get_or_init(|| relay);
    }

    /// Whether the manager has yet to find its copies. Meanwhile plans and mounts wait, the status has the reason, and
    /// the inventory must not be reported. The inventory signals a change when the recovery ends.
    pub fn is_recovering(&self) -> bool {
        self.startup.reason().is_some()
    }

    /// Names the volume ids and attachments that sandboxes from before the restart still use. The other volumes
    /// that were found mounted are released.
    pub fn recovered(&self, in_use: impl IntoIterator<Item = (String, i64)>) {
        let in_use: Vec<_> = in_use.into_iter().collect();
        let is_deferred = self.startup.defer(|pending| pending.in_use = Some(in_use.clone()));
        if !is_deferred {
            self.shared.update(|state| state.recovered(&in_use));
        }
    }

    /// The total size of the volumes that may be pinned to this agent, in bytes.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Replaces the plan, or the part that a partial plan names. When this returns, the inventory has no offer that the plan
    /// has made obsolete. A plan must be complete while the manager [is recovering](Self::is_recovering).
    pub fn apply(&self, cluster_id: &str, mut plan: VolumePlan) {
        let is_deferred = self.startup.defer(|pending| {
            pending.plan = Some(DeferredPlan { cluster_id: cluster_id.to_owned(), plan: plan.clone() })
        });
        if is_deferred {
            return;
        }
        self.shared.update(|state| {
            if self.shared.host.is_none() {
                simulated::drop_repairs(&mut plan);
                state.assume_expected_copies(cluster_id, &plan, Instant::now());
            }
            state.apply(cluster_id, plan);
            self.shared.publish(state);
        });
    }

    /// The copies and offers to report to the leader.
    pub fn inventory(&self) -> watch::Receiver<Inventory> {
        self.shared.inventory.subscribe()
    }

    /// The inventory for the next report. Unless it must be `complete`, it may have only the copies of the volumes that have
    /// changed since the previous call. Their ids are then returned with it.
    pub fn take_inventory(&self, complete: bool) -> (Inventory, Option<Vec<String>>) {
        let mut unreported = self.shared.unreported.lock();
        let inventory = self.shared.inventory.borrow();
        match std::mem::replace(&mut *unreported, Scope::EMPTY) {
            Scope::Only(ids) if !complete => {
                let ids = Vec::from_iter(ids);
                (inventory.with_copies_of(&ids), Some(ids))
            }
            _ => (inventory.clone(), None),
        }
    }

    /// The usage and the transfers to report to every control node.
    pub fn status(&self) -> watch::Receiver<VolumeStatus> {
        self.shared.status.subscribe()
    }

    /// Restores, creates or grows the volume's image, and mounts it. After a success, call [`Self::release`].
    ///
    /// The call is idempotent and can be cancelled. It waits for the recovery, the first plan, the release of an
    /// earlier attachment and an unreachable store, and fails after ten minutes without progress.
    pub async fn mount(&self, volume_id: &str, attachment: i64) -> Result<Mounted, MountError> {
        self.wait_for_volume(volume_id, attachment, Access::Mount).await
    }

    /// Like [`Self::mount`], for a volume that is assigned with `vm_written`. Returns the path of its image, which
    /// nothing on the host may mount or parse. The image may be larger than its file system.
    pub async fn attach_raw(&self, volume_id: &str, attachment: i64) -> Result<PathBuf, MountError> {
        Ok(self.wait_for_volume(volume_id, attachment, Access::Raw).await?.path)
    }

    /// Sets the hook that runs, for at most five seconds, before an image that [`Self::attach_raw`] has returned is
    /// checkpointed. It gets the volume id and the attachment. Only the first call has an effect.
    pub fn on_checkpoint<F: Future<Output = ()> + Send + 'static>(
        &self,
        hook: impl Fn(&str, i64) -> F + Send + Sync + 'static,
    ) {
        self.shared
            .guest_sync
            .set(Box::new(move |volume_id, attachment| Box::pin(hook(volume_id, attachment))));
    }

    async fn wait_for_volume(
        &self,
        volume_id: &str,
        attachment: i64,
        access: Access,
    ) -> Result<Mounted, MountError> {
        let _ = timeout(STALL_TIMEOUT, self.stop.run_until_cancelled(self.startup.finished())).await;
        if let Some(reason) = self.startup.reason() {
            return Err(MountError::Machine(format!("gave up while {reason}")));
        }
        let shared = &*self.shared;
        let mut passes = shared.passes.subscribe();
        let number = shared.update(|state| state.add_waiter(volume_id, attachment, access));
        let ticket = Ticket { shared, number };
        let mut furthest_bytes = 0;
        let mut last_progress = Instant::now();
        loop {
            {
                let mut state = shared.state.lock();
                if let Some(result) = state.take_result(ticket.number) {
                    return result;
                }
                let MountWait { reason, downloaded_bytes: bytes } =
                    state.waits_for(volume_id).unwrap_or_default();
                if bytes > furthest_bytes || state.is_working_for(volume_id) {
                    furthest_bytes = bytes.max(furthest_bytes);
                    last_progress = Instant::now();
                } else if last_progress.elapsed() >= STALL_TIMEOUT {
                    return Err(MountError::Machine(format!("no progress for 10 minutes while {reason}")));
                }
            }
            // The next round handles a timeout.
            let _ = timeout(STALL_TIMEOUT, passes.changed()).await;
        }
    }

    /// The top directory of a volume, if this attachment of it is mounted.
    pub fn mounted_at(&self, volume_id: &str, attachment: i64) -> Option<PathBuf> {
        let state = self.shared.state.lock();
        let record = state.mounted_copy(volume_id, attachment).filter(|record| !record.vm_written)?;
        Some(self.shared.host.as_ref()?.data(record.copy_id))
    }

    /// Where files can wait for their space, if this attachment of a machine volume was enlarged after its mount.
    pub fn overflow(&self, volume_id: &str, attachment: i64) -> Option<Overflow> {
        let state = self.shared.state.lock();
        let record = state.mounted_copy(volume_id, attachment).filter(|record| record.is_machine)?;
        let growth = state.pending_growth(record);
        self.shared.host.as_ref().filter(|_| growth > 0).map(|host| host.overflow(record.copy_id, growth))
    }

    /// The image of a volume, if a virtual machine has this attachment of it.
    pub fn raw_image(&self, volume_id: &str, attachment: i64) -> Option<PathBuf> {
        let state = self.shared.state.lock();
        let record = state.mounted_copy(volume_id, attachment).filter(|record| record.vm_written)?;
        Some(self.shared.host.as_ref()?.image(record.copy_id))
    }

    /// Describes what the mount of a volume waits for. `None` if nothing delays it.
    pub fn waits_for(&self, volume_id: &str) -> Option<String> {
        self.startup.reason().or_else(|| Some(self.shared.state.lock().waits_for(volume_id)?.reason))
    }

    /// Reports that the sandbox and its own mounts of the volume are gone. The call is idempotent.
    pub fn release(&self, volume_id: &str, attachment: i64) {
        let forget = |pending: &mut Pending| {
            if let Some(in_use) = &mut pending.in_use {
                in_use.retain(|(used_id, used_attachment)| {
                    used_id != volume_id || *used_attachment != attachment
                });
            }
        };
        let is_deferred = self.startup.defer(forget);
        if !is_deferred {
            self.shared.update(|state| state.release(volume_id, attachment));
        }
    }

    /// Stops the transfers and unmounts what is not in use. Uploads resume at the next start.
    pub async fn shutdown(&self) {
        if self.stop.is_cancelled() {
            return;
        }
        // A manager that is still recovering has started no step, so it can stop at once.
        let was_recovering = self.startup.defer(|_| self.stop.cancel());
        if was_recovering {
            return;
        }
        let mut passes = self.shared.passes.subscribe();
        self.shared.update(State::stop);
        let wait =
            async { while !self.shared.state.lock().has_stopped() && passes.changed().await.is_ok() {} };
        if timeout(SHUTDOWN_TIMEOUT, wait).await.is_err() {
            tracing::warn!("some volumes are still busy; the next start of the agent cleans them up");
        } else if let Some(host) = &self.shared.host {
            host.unlock();
        }
        self.stop.cancel();
    }
}
