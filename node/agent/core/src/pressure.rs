//! Watches memory, disk space and inodes, and relieves a shortage.
//!
//! Each resource has its own task, so a scan of files never delays the response to a lack of memory. A task reads only
//! the host's totals until they are short. It then reports the pressure, and applies [`REMEDIES`] in order until it
//! ends. The event loop performs the eviction, because only it changes the table.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_activity::Activity;
use sandkeeper_agent_base::metrics;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_jobs::Jobs;
use sandkeeper_agent_runtimes::pressure::{
    Culprit, Demand, Gauge, Generation, Growth, KernelKills, Resource, Shortage,
};
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_async::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::mailbox::{Message, Resident, request};

/// The interval between checks while a victim ends, and while its resources come back.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a victim may take to end, and its files to be deleted.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Replaces [`EVICTION_TIMEOUT`] when memory is short, because no files are deleted then.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest interval between attempts to find the disk.
const LONGEST_RETRY: Duration = Duration::from_hours(1);
/// How long reclaiming caches may delay an eviction.
const RECLAIM_TIME: Duration = Duration::from_secs(5);
/// After a search without a victim, the next waits this many times its duration, and at least [`BASE_DELAY`].
const SEARCH_DELAY_FACTOR: u32 = 10;
const BASE_DELAY: Duration = Duration::from_secs(1);

/// A way to end a shortage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    JobData,
    BuildSteps,
    CopiedLayers,
    UnusedImages,
    OldActivity,
    ExitedSandboxes,
    Eviction,
}

/// The least harmful comes first. Cached volumes are not listed, because they go long before pressure begins.
const REMEDIES: [Remedy; 7] = [
    Remedy::JobData,
    Remedy::BuildSteps,
    Remedy::CopiedLayers,
    Remedy::UnusedImages,
    Remedy::OldActivity,
    Remedy::ExitedSandboxes,
    Remedy::Eviction,
];

impl Remedy {
    fn frees(self, resource: Resource) -> bool {
        resource != Resource::Memory || self == Self::Eviction
    }

    /// Whether it deletes what cannot be fetched or built again.
    fn loses_data(self) -> bool {
        matches!(self, Self::OldActivity | Self::ExitedSandboxes | Self::Eviction)
    }
}

/// What is known about the current shortage.
#[derive(Default)]
struct Episode {
    /// When the first measurement of the sandboxes was complete.
    first_measured: Option<Instant>,
    growth: Growth,
    /// The earlier victims. One that is blocked on a device must not shield the next.
    evicted: HashSet<Generation>,
    /// See [`Shortage::has_idle_victim`].
    has_idle_victim: bool,
}

/// The result of one pass through the remedies.
enum Outcome {
    Evicted,
    /// Another measurement is needed to see which sandbox grows.
    Observing,
    NoVictim,
}

/// The result of one check of a resource.
struct Reading {
    is_short: bool,
    /// The time until the next check.
    interval: Duration,
}

/// Watches one resource.
pub(crate) struct Monitor {
    pub(crate) gauge: Gauge,
    pub(crate) evicts: bool,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) activity: Option<Activity>,
    pub(crate) mailbox: mpsc::Sender<Message>,
    /// The names of the resources that are short.
    pub(crate) pressure: watch::Sender<BTreeSet<&'static str>>,
}

impl Monitor {
    /// Never returns.
    pub(crate) async fn run(mut self) {
        let resource = self.gauge.resource;
        let mut backoff = Backoff::new(BASE_DELAY, LONGEST_RETRY);
        metrics::count_evictions(resource.name(), 0);
        while !self.gauge.locate(&*self.runtime).await {
            tracing::warn!(
                resource = resource.name(),
                "cannot watch for pressure: containerd's snapshots are not visible"
            );
            sleep(backoff.advance()).await;
        }
        let mut kills = KernelKills::default();
        let mut episode = Episode::default();
        let mut next_search = Instant::now();
        let mut was_short = false;
        loop {
            let Reading { is_short, interval } = self.check().await;
            let began = Instant::now();
            if !is_short {
                episode.first_measured = None;
                episode.growth = Growth::default();
            }
            if !self.is_published() {
                episode = Episode::default();
            } else if began >= next_search || (is_short && !was_short) {
                next_search = match self.relieve(&mut episode).await {
                    Outcome::Evicted => {
                        // The victim has caused the kernel's kills so far.
                        kills = KernelKills::default();
                        began
                    }
                    Outcome::Observing => began,
                    Outcome::NoVictim => {
                        Instant::now() + BASE_DELAY.max(began.elapsed() * SEARCH_DELAY_FACTOR)
                    }
                };
            }
            if self.evicts && resource == Resource::Memory && !is_short && kills.poll() {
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

    /// Reads the gauge and publishes the pressure.
    async fn check(&self) -> Reading {
        let resource = self.gauge.resource;
        let supply = self.gauge.read().await;
        let is_short = supply.is_some_and(|supply| resource.is_short(supply));
        if is_short && self.pressure.send_if_modified(|all| all.insert(resource.name())) {
            let available = supply.map(|supply| supply.available);
            tracing::warn!(resource = resource.name(), available, "the agent is under pressure");
        } else if supply.is_none_or(|supply| resource.is_relieved(supply))
            && self.pressure.send_if_modified(|all| all.remove(resource.name()))
        {
            tracing::info!(resource = resource.name(), "the pressure has ended");
        }
        Reading { is_short, interval: supply.map_or(BASE_DELAY, |supply| resource.interval(supply)) }
    }

    /// Applies the remedies until the pressure ends. It evicts at most one sandbox.
    async fn relieve(&self, episode: &mut Episode) -> Outcome {
        for remedy in REMEDIES {
            let is_allowed = self.evicts || !remedy.loses_data();
            if !is_allowed || !remedy.frees(self.gauge.resource) || !self.pressure_lasts().await {
                continue;
            }
            match remedy {
                Remedy::JobData => self.jobs.empty_cache().await,
                Remedy::BuildSteps => {
                    if let Some(images) = self.runtime.images() {
                        images.empty_build_cache().await;
                    }
                }
                Remedy::CopiedLayers => self.delete_copied_layers().await,
                Remedy::UnusedImages => self.delete_images().await,
                Remedy::OldActivity => self.delete_activity().await,
                Remedy::ExitedSandboxes => self.clear_exited().await,
                Remedy::Eviction => return self.evict_one(episode).await,
            }
        }
        Outcome::NoVictim
    }

    async fn delete_copied_layers(&self) {
        let Some(layers) = self.runtime.layers() else { return };
        for layer in layers.copied() {
            if !self.pressure_lasts().await {
                return;
            }
            layers.evict_copied(layer).await;
        }
    }

    async fn delete_activity(&self) {
        let Some(activity) = &self.activity else { return };
        for bytes in Activity::reduced_sizes() {
            if self.pressure_lasts().await {
                activity.shrink(&self.runtime, bytes).await;
            }
        }
    }

    async fn measure(&self, residents: &[Resident]) -> Vec<Demand> {
        let mut demands = Vec::new();
        for Resident { spec, has_exited } in residents {
            demands.push(self.gauge.demand(&*self.runtime, spec, *has_exited).await);
        }
        demands
    }

    async fn clear_exited(&self) {
        let mut residents = request(&self.mailbox, Message::Residents).await.unwrap_or_default();
        residents.retain(|one| one.has_exited);
        let demands = self.measure(&residents).await;
        let Some(before) = self.gauge.read().await else { return };
        let mut freed = 0;
        for exited in self.gauge.resource.leftovers(before, &demands) {
            if !self.pressure_lasts().await {
                return;
            }
            self.evict(&residents[exited].spec, demands[exited]).await;
            freed += demands[exited].used;
        }
        if freed > 0 {
            self.settle(before.available + freed).await;
        }
    }

    async fn evict_one(&self, episode: &mut Episode) -> Outcome {
        let resource = self.gauge.resource;
        let mut residents = request(&self.mailbox, Message::Residents).await.unwrap_or_default();
        residents.retain(|one| !one.has_exited && !episode.evicted.contains(&Generation::new(&one.spec)));
        let began = Instant::now();
        let mut demands = self.measure(&residents).await;
        for (one, demand) in residents.iter().zip(&mut demands) {
            demand.growth = episode.growth.record(Generation::new(&one.spec), demand.used, began.into_std());
        }
        let first_measured = *episode.first_measured.get_or_insert_with(Instant::now);
        let observed = began.saturating_duration_since(first_measured);
        let Some(supply) = self.gauge.read().await.filter(|supply| resource.is_short(*supply)) else {
            return Outcome::NoVictim;
        };
        let shortage = Shortage {
            supply,
            overdraft: self.gauge.overdraft().await,
            observed,
            has_idle_victim: episode.has_idle_victim,
        };
        let Some(victim) = resource.victim(shortage, &demands) else {
            return if shortage.is_new() { Outcome::Observing } else { Outcome::NoVictim };
        };
        self.evict(&residents[victim].spec, demands[victim]).await;
        episode.has_idle_victim |= !resource.is_growing(supply, demands[victim]);
        episode.evicted.insert(Generation::new(&residents[victim].spec));
        self.settle(supply.available + demands[victim].used).await;
        Outcome::Evicted
    }

    /// Waits briefly until `expected` is available. The kernel, containerd and the builder free some in the background.
    async fn settle(&self, expected: u64) {
        let deadline =
            Instant::now() + BASE_DELAY * if self.gauge.resource == Resource::Memory { 1 } else { 3 };
        while Instant::now() < deadline
            && self.check().await.is_short
            && self.gauge.read().await.is_some_and(|now| now.available < expected)
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn delete_images(&self) {
        let Some(images) = self.runtime.images() else { return };
        let began = Instant::now();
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
        let residents = request(&self.mailbox, Message::Residents).await.unwrap_or_default();
        let unlimited: Vec<_> = residents
            .into_iter()
            .filter(|one| !one.has_exited && self.runtime.reserved_memory(&one.spec) == 0)
            .map(|one| one.spec)
            .collect();
        if let Some(Culprit { sandbox, demand }) = kills.find_culprit(&self.gauge, unlimited).await {
            self.evict(&sandbox, demand).await;
        }
    }

    /// Ends a sandbox, and deletes its files if those are the cause.
    async fn evict(&self, sandbox: &Arc<SandboxSpec>, demand: Demand) {
        let resource = self.gauge.resource;
        let sandbox_id = &sandbox.sandbox_id;
        let reason = resource.reason(demand);
        tracing::warn!(sandbox_id, has_exited = demand.has_exited, "{reason}");
        metrics::count_evictions(resource.name(), u64::from(!demand.has_exited));
        let step = || {
            let sandbox = Arc::clone(sandbox);
            let reason = reason.clone();
            request(&self.mailbox, move |done| Message::Evict {
                sandbox,
                reason,
                discards: resource != Resource::Memory,
                done,
            })
        };
        let eviction = async {
            // Unlike the new grace period that the first step sets, a kill needs no disk space.
            if step().await == Some(false)
                && let Ok(subject) = self.runtime.subject(sandbox_id).await
            {
                subject.kill();
            }
            while step().await == Some(false) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let limit = if resource == Resource::Memory { KILL_TIMEOUT } else { EVICTION_TIMEOUT };
        if timeout(limit, eviction).await.is_err() {
            tracing::warn!(sandbox_id, "an eviction has not finished within {limit:?}");
        }
    }
}
