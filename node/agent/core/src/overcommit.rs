//! Watches an agent while its sandboxes reserve less than their limits, and guards against the failed bet.
//!
//! It reports the [`Load`], keeps the limit of the [`Enclosure`] current, and evicts what exceeds the [`Budget`]. Unlike
//! [`crate::pressure`], it never waits for a victim or for growth to show, because many sandboxes may grow at once.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_agent_base::metrics;
use sandkeeper_agent_base::spec::{Overcommit, SandboxSpec};
use sandkeeper_agent_runtimes::pressure::{
    Budget, Culprit, Enclosure, Gauge, Generation, KernelKills, Load, Resource, Victim,
};
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_async::blocking;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use crate::mailbox::{Message, request};
use crate::session::AgentStatus;

/// The period over which the use of CPU is averaged, and after which scores are corrected again.
const PERIOD: Duration = Duration::from_secs(2);
/// How long a victim's memory counts as freed. One that is blocked on a device must not shield the next.
const EXIT_TIME: Duration = Duration::from_secs(5);
/// After a search without a victim, the next waits at least this many times its duration.
const SEARCH_DELAY_FACTOR: u32 = 4;

/// The task of one agent.
pub(crate) struct Watcher {
    /// The gauge of memory.
    pub(crate) gauge: Gauge,
    pub(crate) enclosure: Arc<Enclosure>,
    /// Whether it may report a pressure.
    pub(crate) reports: bool,
    pub(crate) evicts: bool,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) mailbox: mpsc::Sender<Message>,
    pub(crate) status: watch::Receiver<AgentStatus>,
    pub(crate) load: watch::Sender<Load>,
}

/// What is known since the agent's [`Overcommit`] last changed.
#[derive(Default)]
struct Episode {
    period: Option<Period>,
    /// When each victim that has not exited yet was evicted.
    evicted: HashMap<Generation, Instant>,
    kills: KernelKills,
    /// The last attempt to set the limit has failed, which was logged.
    cannot_limit: bool,
}

/// The start of a [`PERIOD`].
#[derive(Clone, Copy)]
struct Period {
    began: Instant,
    cpu_time: Option<Duration>,
}

impl Watcher {
    /// Never returns.
    pub(crate) async fn run(mut self) {
        loop {
            let overcommit = self.status.borrow().overcommit;
            // This also runs at the start, because the previous agent may have left its limit.
            if overcommit != Overcommit::Memory
                && let Err(error) = self.with_enclosure(Enclosure::lift).await
            {
                tracing::warn!(%error, "cannot lift the memory limit of all sandboxes");
            }
            let mut episode = Episode::default();
            loop {
                let interval = if overcommit == Overcommit::None {
                    self.publish(Load::default(), None);
                    Duration::MAX
                } else {
                    self.check(overcommit == Overcommit::Memory, &mut episode).await
                };
                let change = self.status.wait_for(|status| status.overcommit != overcommit);
                if timeout(interval, change).await.is_ok() {
                    break;
                }
            }
        }
    }

    /// Runs one round, and returns the time until the next.
    async fn check(&self, guards_memory: bool, episode: &mut Episode) -> Duration {
        let Some(budget) = self.with_enclosure(Enclosure::budget).await else { return PERIOD };
        let mut load = *self.load.borrow();
        load.record_memory(budget, guards_memory && self.reports);
        let is_new_period = episode.period.is_none_or(|period| period.began.elapsed() >= PERIOD);
        if is_new_period {
            self.measure_cpu(&mut load, episode).await;
        }
        self.publish(load, Some(budget));
        if !guards_memory {
            return PERIOD;
        }
        let mut interval = budget.interval();
        if self.evicts && budget.is_exceeded() {
            let began = Instant::now();
            self.relieve(episode).await;
            if episode.evicted.is_empty() {
                interval = interval.max(began.elapsed() * SEARCH_DELAY_FACTOR);
            }
        }
        self.limit(episode).await;
        if self.evicts && episode.kills.poll() {
            self.follow_kernel(episode).await;
        }
        if is_new_period {
            let running = self.running().await;
            self.with_enclosure(move |enclosure| enclosure.correct_scores(&running, load.has_busy_memory()))
                .await;
        }
        interval
    }

    async fn measure_cpu(&self, load: &mut Load, episode: &mut Episode) {
        let now = Period { cpu_time: self.with_enclosure(Enclosure::cpu_time).await, began: Instant::now() };
        if let Some(before) = episode.period.replace(now)
            && let Some((earlier, later)) = before.cpu_time.zip(now.cpu_time)
        {
            let cpus = later.saturating_sub(earlier).div_duration_f64(now.began - before.began);
            load.record_cpu((cpus * 1_000.0) as u64, self.enclosure.cpu_millis());
        }
    }

    fn publish(&self, load: Load, budget: Option<Budget>) {
        metrics::report_load(metrics::Load {
            used_bytes: budget.map_or(0, |budget| budget.used),
            usable_bytes: budget.map_or(0, |budget| budget.usable),
            is_busy: load.is_busy(),
        });
        if self.load.send_if_modified(|known| std::mem::replace(known, load) != load) {
            tracing::info!(
                busy = load.is_busy(),
                memory_full = load.is_memory_full,
                "the agent's load has changed"
            );
        }
    }

    async fn limit(&self, episode: &mut Episode) {
        let reserved = self.status.borrow().used.memory_bytes;
        // The limit must stay above the current use, so it needs a fresh reading.
        let enforce = move |enclosure: &Enclosure| {
            enclosure.budget().map_or(Ok(()), |now| enclosure.enforce(now, reserved))
        };
        let result = self.with_enclosure(enforce).await;
        if let Err(error) = &result
            && !episode.cannot_limit
        {
            tracing::warn!(%error, "cannot limit the memory of all sandboxes; trying again");
        }
        episode.cannot_limit = result.is_err();
    }

    /// Evicts as many sandboxes as the budget requires.
    async fn relieve(&self, episode: &mut Episode) {
        let running = self.running().await;
        let mut demands = self.gauge.memory_demands(&*self.runtime, &running).await;
        let earlier = std::mem::take(&mut episode.evicted);
        let mut freeing = 0;
        for (sandbox, demand) in running.iter().zip(&mut demands) {
            let generation = Generation::new(sandbox);
            let Some(evicted) = earlier.get(&generation) else { continue };
            demand.has_exited = true;
            freeing += if evicted.elapsed() < EXIT_TIME { demand.used } else { 0 };
            episode.evicted.insert(generation, *evicted);
        }
        // The total is read last. What a victim frees meanwhile then counts twice, which costs a round and no sandbox.
        let Some(budget) = self.with_enclosure(Enclosure::budget).await else { return };
        let culprit = |at: usize| Culprit { sandbox: Arc::clone(&running[at]), demand: demands[at] };
        self.evict(budget.victims(&demands, freeing).into_iter().map(culprit).collect(), episode).await;
    }

    /// Evicts the sandboxes in which the kernel was faster, so that none goes on without one of its processes.
    async fn follow_kernel(&self, episode: &mut Episode) {
        let mut running = self.running().await;
        let generations: HashSet<_> = running.iter().map(|sandbox| Generation::new(sandbox)).collect();
        episode.evicted.retain(|victim, _| generations.contains(victim));
        running.retain(|sandbox| {
            sandbox.overcommit() == Overcommit::Memory
                && !episode.evicted.contains_key(&Generation::new(sandbox))
        });
        let victims = episode.kills.find_victims(&self.gauge, running).await;
        self.evict(victims, episode).await;
    }

    async fn evict(&self, victims: Vec<Culprit>, episode: &mut Episode) {
        episode
            .evicted
            .extend(victims.iter().map(|victim| (Generation::new(&victim.sandbox), Instant::now())));
        join_all(victims.into_iter().map(|victim| self.evict_one(victim))).await;
    }

    /// Kills a sandbox, and leaves its files.
    async fn evict_one(&self, Culprit { sandbox, demand }: Culprit) {
        let reason = Resource::Memory.reason(demand);
        let sandbox_id = sandbox.sandbox_id.clone();
        tracing::warn!(sandbox_id, "{reason}");
        metrics::count_evictions(Resource::Memory.name(), 1);
        let victim = self.with_enclosure(move |enclosure| Victim::find(enclosure, &sandbox_id)).await;
        // The loop records the eviction before the kill, or it would report an ordinary exit.
        let is_done =
            request(&self.mailbox, |done| Message::Evict { sandbox, reason, discards: false, done }).await;
        if is_done == Some(false) {
            blocking(move || victim.kill()).await;
        }
    }

    async fn running(&self) -> Vec<Arc<SandboxSpec>> {
        let residents = request(&self.mailbox, Message::Residents).await.unwrap_or_default();
        residents.into_iter().filter(|one| !one.has_exited).map(|one| one.spec).collect()
    }

    async fn with_enclosure<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Enclosure) -> T + Send + 'static,
    ) -> T {
        let enclosure = Arc::clone(&self.enclosure);
        blocking(move || call(&enclosure)).await
    }
}
