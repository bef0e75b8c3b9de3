//! Notices when the kernel's OOM killer was faster than the agent.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::cgroup::Group;
use sandkeeper_async::blocking;

use super::Gauge;
use super::growth::Generation;
use super::policy::{Demand, MemoryCounters, caused_kill};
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
    /// Reads the host's count of kills. Returns whether [`Self::find_culprit`] is due: the count has changed, or the
    /// reading of the sandboxes is old.
    pub fn poll(&mut self) -> bool {
        let kills = supply::oom_kills();
        let previous = self.of_host.replace(kills);
        previous != Some(kills) || self.time.is_none_or(|time| time.elapsed() >= INTERVAL)
    }

    /// Reads the counters of these sandboxes, which have no memory limit, and finds one that has just exhausted the memory.
    pub async fn find_culprit(&mut self, gauge: &Gauge, sandboxes: Vec<Arc<SandboxSpec>>) -> Option<Culprit> {
        self.time = Some(Instant::now());
        let reader = gauge.clone();
        let read =
            move |sandbox: Arc<SandboxSpec>| counters(&reader.group(&sandbox)?).map(|now| (sandbox, now));
        let all: Vec<_> = blocking(move || sandboxes.into_iter().filter_map(read).collect()).await;
        let current = all.iter().map(|(sandbox, now)| (Generation::new(sandbox), *now)).collect();
        let known = self.of_sandboxes.replace(current)?;
        let before =
            |sandbox: &SandboxSpec| known.get(&Generation::new(sandbox)).copied().unwrap_or_default();
        let supply = gauge.read().await?;
        all.into_iter()
            .filter(|(sandbox, now)| caused_kill(supply, before(sandbox), *now))
            .map(|(sandbox, now)| Culprit { sandbox, demand: Demand { used: now.peak, ..Demand::default() } })
            .max_by_key(|culprit| culprit.demand.used)
    }
}

fn counters(group: &Group) -> Option<MemoryCounters> {
    Some(MemoryCounters {
        kills: group.oom_kills(),
        inner_ooms: supply::inner_ooms(&group.path),
        peak: supply::number(&group.path, &["memory.peak", "memory.max_usage_in_bytes"])?,
        used: supply::number(&group.path, &["memory.current", "memory.usage_in_bytes"])?,
    })
}
