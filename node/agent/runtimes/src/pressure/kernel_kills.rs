//! Notices when the kernel's OOM killer was faster than the agent.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::cgroup::Group;
use sandkeeper_async::blocking;

use super::Gauge;
use super::growth::Generation;
use super::policy::{Demand, MemoryCounters, caused_kill, was_killed_beyond};
use crate::supply;

/// The longest time between two readings. A peak counts only if it is newer than the previous one.
const INTERVAL: Duration = Duration::from_secs(30);

/// The previous reading.
#[derive(Debug, Default)]
pub struct KernelKills {
    of_host: Option<u64>,
    time: Option<Instant>,
    /// `None`: they have not been read yet, so the kills may be old.
    of_sandboxes: Option<HashMap<Generation, MemoryCounters>>,
}

/// The sandbox that has made the kernel kill a process.
#[derive(Debug)]
pub struct Culprit {
    pub sandbox: Arc<SandboxSpec>,
    /// Its peak use.
    pub demand: Demand,
}

impl KernelKills {
    /// Reads the host's count of kills. Returns whether a search is due: the count has changed, or the
    /// reading of the sandboxes is old.
    pub fn poll(&mut self) -> bool {
        let kills = supply::oom_kills();
        let previous = self.of_host.replace(kills);
        previous != Some(kills) || self.time.is_none_or(|time| time.elapsed() >= INTERVAL)
    }

    /// Reads the counters of these sandboxes, which have no memory limit, and finds one that has just exhausted the memory.
    pub async fn find_culprit(&mut self, gauge: &Gauge, sandboxes: Vec<Arc<SandboxSpec>>) -> Option<Culprit> {
        let changes = self.read(gauge, sandboxes).await;
        let supply = gauge.read().await?;
        let causes = changes.into_iter().filter(|change| caused_kill(supply, change.before, change.now));
        causes.map(Change::into_culprit).max_by_key(|culprit| culprit.demand.used)
    }

    /// Reads the counters of these overcommitted sandboxes, and finds those that have just lost a process to the shortage.
    pub async fn find_victims(&mut self, gauge: &Gauge, sandboxes: Vec<Arc<SandboxSpec>>) -> Vec<Culprit> {
        let is_victim = |change: &Change| {
            was_killed_beyond(change.sandbox.needs().memory_bytes, change.before, change.now)
        };
        self.read(gauge, sandboxes).await.into_iter().filter(is_victim).map(Change::into_culprit).collect()
    }

    /// The first reading shows no changes.
    async fn read(&mut self, gauge: &Gauge, sandboxes: Vec<Arc<SandboxSpec>>) -> Vec<Change> {
        self.time = Some(Instant::now());
        let reader = gauge.clone();
        let read =
            move |sandbox: Arc<SandboxSpec>| counters(&reader.group(&sandbox)?).map(|now| (sandbox, now));
        let all: Vec<_> = blocking(move || sandboxes.into_iter().filter_map(read).collect()).await;
        let current = all.iter().map(|(sandbox, now)| (Generation::new(sandbox), *now)).collect();
        let Some(known) = self.of_sandboxes.replace(current) else { return Vec::new() };
        let before =
            |sandbox: &SandboxSpec| known.get(&Generation::new(sandbox)).copied().unwrap_or_default();
        all.into_iter().map(|(sandbox, now)| Change { before: before(&sandbox), now, sandbox }).collect()
    }
}

/// Two readings of a sandbox.
struct Change {
    sandbox: Arc<SandboxSpec>,
    before: MemoryCounters,
    now: MemoryCounters,
}

impl Change {
    fn into_culprit(self) -> Culprit {
        let reserved = self.sandbox.needs().memory_bytes;
        Culprit {
            sandbox: self.sandbox,
            demand: Demand { used: self.now.peak, reserved, ..Demand::default() },
        }
    }
}

fn counters(group: &Group) -> Option<MemoryCounters> {
    let inner_ooms = supply::inner_ooms(&group.path);
    Some(MemoryCounters {
        kills: group.oom_kills(),
        inner_ooms,
        may_have_inner_ooms: inner_ooms == 0 && group.has_exhausted_memory_limit(),
        peak: supply::number(&group.path, &["memory.peak", "memory.max_usage_in_bytes"])?,
        used: supply::number(&group.path, &["memory.current", "memory.usage_in_bytes"])?,
        held: supply::memory_held(&group.path).unwrap_or(0),
    })
}
