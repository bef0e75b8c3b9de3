//! Watches memory, disk space and inodes, and relieves a shortage.
//!
//! Each resource has its own task, so a scan of files never delays the response to a lack of memory. A task reads only
//! the host's totals until they are short. It then tells the sessions, reclaims caches, measures the sandboxes, and evicts
//! one victim at a time. The event loop performs the eviction, because only it changes the table.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::metrics;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_runtimes::job::Jobs;
use sandkeeper_agent_runtimes::pressure::{Demand, Gauge, KernelKills, Resource};
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_async::Backoff;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::mailbox::{Message, Resident};

/// The interval between checks while a victim ends, and while its resources come back.
const STEP: Duration = Duration::from_millis(50);
/// How long a victim may take to end, and its files to be deleted.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The same when memory is short.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest interval between attempts to find the disk.
const LONGEST_RETRY: Duration = Duration::from_hours(1);
/// How long reclaiming caches may delay an eviction.
const RECLAIM_TIME: Duration = Duration::from_secs(5);
/// After a search without a victim, the next waits this many times its duration, and at least [`PAUSE`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE: Duration = Duration::from_secs(1);

/// Watches one resource.
pub(crate) struct Monitor<R> {
    pub(crate) gauge: Gauge,
    pub(crate) evicts: bool,
    pub(crate) runtime: Arc<R>,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) mailbox: mpsc::Sender<Message>,
    /// The names of the resources that are short.
    pub(crate) pressure: watch::Sender<BTreeSet<&'static str>>,
}

impl<R: Runtime> Monitor<R> {
    /// Never returns.
    pub(crate) async fn run(mut self) {
        let (resource, mut backoff) = (self.gauge.resource, Backoff::new(PAUSE, LONGEST_RETRY));
        metrics::count_evictions(resource.name(), 0);
        while !self.gauge.locate(&*self.runtime).await {
            tracing::warn!(
                resource = resource.name(),
                "cannot watch for pressure: containerd's snapshots are not visible"
            );
            sleep(backoff.advance()).await;
        }
        let (mut kills, mut evicted) = (KernelKills::default(), BTreeSet::new());
        let (mut next_search, mut was_short) = (Instant::now(), false);
        loop {
            let ((is_short, interval), began) = (self.check().await, Instant::now());
            if !self.is_published() {
                evicted.clear();
            } else if began >= next_search || (is_short && !was_short) {
                if self.relieve(&mut evicted).await.is_some() {
                    // The victim has caused the kernel's kills so far.
                    (kills, next_search) = (KernelKills::default(), began);
                } else {
                    next_search = Instant::now() + PAUSE.max(began.elapsed() * PAUSE_FACTOR);
                }
            }
            if self.evicts && resource == Resource::Memory && !is_short && kills.are_new() {
                self.follow_kernel(&mut kills).await;
            }
            was_short = is_short;
            sleep(interval).await;
        }
    }

    /// Pressure stays published for longer than the resource is short.
    fn is_published(&self) -> bool {
        self.pressure.borrow().contains(self.gauge.resource.name())
    }

    async fn pressure_lasts(&self) -> bool {
        self.check().await;
        self.is_published()
    }

    /// Reads the gauge and publishes the pressure. Returns whether the resource is short, and when to read again.
    async fn check(&self) -> (bool, Duration) {
        let (resource, supply) = (self.gauge.resource, self.gauge.read().await);
        let is_short = supply.is_some_and(|supply| resource.is_short(supply));
        if is_short && self.pressure.send_if_modified(|all| all.insert(resource.name())) {
            let available = supply.map(|supply| supply.available);
            tracing::warn!(resource = resource.name(), available, "the agent is under pressure");
        } else if supply.is_none_or(|supply| resource.is_relieved(supply))
            && self.pressure.send_if_modified(|all| all.remove(resource.name()))
        {
            tracing::info!(resource = resource.name(), "the pressure has ended");
        }
        (is_short, supply.map_or(PAUSE, |supply| resource.interval(supply)))
    }

    /// Deletes caches and leftovers, and evicts one sandbox if that is not enough. `None`: there was no victim.
    ///
    /// `evicted`: the earlier victims and their generations. One that is blocked on a device must not shield the next.
    async fn relieve(&self, evicted: &mut BTreeSet<(String, u64)>) -> Option<()> {
        let resource = self.gauge.resource;
        if resource != Resource::Memory {
            self.reclaim().await;
        }
        if !self.evicts || !self.pressure_lasts().await {
            return None;
        }
        let key = |one: &Resident| (one.spec.sandbox_id.clone(), one.spec.generation);
        let (mut residents, mut demands) = (self.ask(Message::Residents).await?, Vec::new());
        residents.retain(|one| one.has_exited || !evicted.contains(&key(one)));
        for Resident { spec, has_exited } in &residents {
            demands.push(self.gauge.demand(&*self.runtime, spec, *has_exited).await);
        }
        let (before, mut freed) = (self.gauge.read().await?, 0);
        for exited in resource.leftovers(before, &demands) {
            if !self.pressure_lasts().await {
                return None;
            }
            self.evict(&residents[exited].spec, demands[exited]).await;
            freed += demands[exited].used;
        }
        if freed > 0 {
            self.settle(before.available + freed).await;
        }
        let supply = self.gauge.read().await.filter(|supply| resource.is_short(*supply))?;
        let victim = resource.victim(supply, &demands)?;
        self.evict(&residents[victim].spec, demands[victim]).await;
        evicted.insert(key(&residents[victim]));
        self.settle(supply.available + demands[victim].used).await;
        Some(())
    }

    /// Waits briefly until `expected` is available. The kernel, containerd and the builder free some in the background.
    async fn settle(&self, expected: u64) {
        let deadline = Instant::now() + PAUSE * if self.gauge.resource == Resource::Memory { 1 } else { 3 };
        while Instant::now() < deadline
            && self.check().await.0
            && self.gauge.read().await.is_some_and(|now| now.available < expected)
        {
            sleep(STEP).await;
        }
    }

    /// Deletes what can be fetched or built again, until the pressure ends.
    async fn reclaim(&self) {
        self.jobs.empty_cache().await;
        let (Some(images), began) = (self.runtime.images(), Instant::now()) else { return };
        images.empty_build_cache().await;
        while began.elapsed() < RECLAIM_TIME && self.pressure_lasts().await {
            match images.reclaim().await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => return tracing::warn!(%error, "cannot remove an unused image"),
            }
        }
    }

    /// Evicts the sandbox that has made the kernel kill a process, so that the outcome does not depend on who was faster.
    async fn follow_kernel(&self, kills: &mut KernelKills) {
        let residents = self.ask(Message::Residents).await.unwrap_or_default();
        let unlimited: Vec<_> = residents
            .into_iter()
            .filter(|one| !one.has_exited && self.runtime.reserved_memory(&one.spec) == 0)
            .map(|one| one.spec)
            .collect();
        if let Some((sandbox, demand)) = kills.culprit(&self.gauge, unlimited).await {
            self.evict(&sandbox, demand).await;
        }
    }

    /// Ends a sandbox, and deletes its files if those are the cause.
    async fn evict(&self, sandbox: &Arc<SandboxSpec>, demand: Demand) {
        let (resource, sandbox_id) = (self.gauge.resource, &sandbox.sandbox_id);
        let reason = resource.reason(demand);
        tracing::warn!(sandbox_id, has_exited = demand.has_exited, "{reason}");
        metrics::count_evictions(resource.name(), u64::from(!demand.has_exited));
        let step = || {
            let (sandbox, reason) = (Arc::clone(sandbox), reason.clone());
            self.ask(move |done| Message::Evict {
                sandbox,
                reason,
                discards: resource != Resource::Memory,
                done,
            })
        };
        let eviction = async {
            if step().await == Some(false)
                && let Ok(subject) = self.runtime.subject(sandbox_id).await
            {
                subject.kill();
            }
            while step().await == Some(false) {
                sleep(STEP).await;
            }
        };
        let limit = if resource == Resource::Memory { KILL_TIMEOUT } else { EVICTION_TIMEOUT };
        if timeout(limit, eviction).await.is_err() {
            tracing::warn!(sandbox_id, "an eviction has not finished within {limit:?}");
        }
    }

    /// `None`: the agent is shutting down.
    async fn ask<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> Message) -> Option<T> {
        let (sender, response) = oneshot::channel();
        self.mailbox.send(message(sender)).await.ok()?;
        response.await.ok()
    }
}
