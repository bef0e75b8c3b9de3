//! The control group around all sandboxes of an overcommitted agent. Its methods block.
//!
//! Its memory limit confines a failed bet to the sandboxes, because the agent and the shims are outside it. The limit stays
//! while the agent is down, and the kernel then kills by [`oom_score`]. Nothing waits for the agent: with the OOM killer
//! of version 1 disabled, sandboxes would hang, and system calls of those within their reservations would fail.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::spec::{Overcommit, SandboxSpec};
use sandkeeper_agent_settings::{AgentConfig, OnPressure};
use sandkeeper_agent_shim::cgroup::{Controller, Hierarchy};

use super::{Budget, Gauge};
use crate::runtime::oom_score;
use crate::supply::{self, Supply};

const V1_LIMIT: &str = "memory.limit_in_bytes";
const V2_LIMIT: &str = "memory.max";
const THROTTLE: &str = "memory.high";
const PROTECTION: &str = "memory.low";
/// The file in the data directory that has the [`Settings`] from before the agent's. It exists while the agent's are in force.
const ORIGINALS: &str = "memory-limits.json";
/// Scores are always corrected for a sandbox that reserves more than this part of the limit, so for fewer than so many.
const LARGE_PART: u64 = 50;

/// The contents of a control group's files, by name.
type Settings = BTreeMap<String, String>;

/// Measures and limits the sandboxes of one agent together.
#[derive(Debug)]
pub struct Enclosure {
    pub(super) hierarchy: Arc<Hierarchy>,
    /// The innermost memory group around the sandboxes that the agent does not own.
    outside: Option<PathBuf>,
    /// The path of [`ORIGINALS`].
    originals: PathBuf,
    /// Allocations are slowed down near the limit. That only helps an agent that evicts meanwhile.
    throttles: bool,
    capacity: Capacity,
    cpus: u64,
}

impl Enclosure {
    /// For an agent with this gauge of memory.
    pub fn new(gauge: &Gauge, config: &AgentConfig) -> Self {
        let own = gauge.hierarchy.parent(Controller::Memory);
        Self {
            hierarchy: Arc::clone(&gauge.hierarchy),
            outside: own.and_then(Path::parent).map(Path::to_owned).or_else(|| gauge.place.clone()),
            originals: config.data_dir.join(ORIGINALS),
            throttles: config.on_pressure == OnPressure::Evict,
            capacity: config.capacity,
            cpus: std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64),
        }
    }

    fn group(&self) -> Option<&Path> {
        self.hierarchy.parent(Controller::Memory)
    }

    fn is_v2(&self) -> bool {
        matches!(*self.hierarchy, Hierarchy::V2(_))
    }

    fn limit_file(&self) -> &'static str {
        if self.is_v2() { V2_LIMIT } else { V1_LIMIT }
    }

    /// What an operator may have set on the group.
    fn original_settings(&self, group: &Path) -> Settings {
        if let Ok(saved) = fs::read(&self.originals) {
            return serde_json::from_slice(&saved).unwrap_or_default();
        }
        let read = |file: &str| Some((file.to_owned(), fs::read_to_string(group.join(file)).ok()?));
        [self.limit_file(), THROTTLE].into_iter().filter_map(read).collect()
    }

    fn original_limit(&self, group: &Path) -> Option<u64> {
        self.original_settings(group).get(self.limit_file())?.trim().parse().ok()
    }

    /// The thousandths of a CPU that the sandboxes can use together.
    pub fn cpu_millis(&self) -> u64 {
        self.capacity.cpu_millis.min(self.cpus * 1_000)
    }

    /// The CPU time that they have used. `None`: no control group counts it.
    pub fn cpu_time(&self) -> Option<Duration> {
        supply::cpu_time(self.hierarchy.parent(Controller::Cpuacct)?)
    }

    /// `None`: the host does not show its memory.
    pub fn budget(&self) -> Option<Budget> {
        let mut outer = supply::physical_memory(self.outside.as_deref());
        if let Some(group) = self.group()
            && let Some(used) = supply::memory_held(group)
        {
            let original = self.original_limit(group);
            outer.extend(original.map(|total| Supply { total, available: total.saturating_sub(used) }));
            return Budget::new(used, self.capacity, &outer, self.cpus);
        }
        // Without a group, the sandboxes cannot be told from the rest of the host, so its size replaces the capacity.
        let host = outer.iter().min_by_key(|supply| supply.available)?;
        let capacity = Capacity { memory_bytes: host.total, ..self.capacity };
        Budget::new(host.total.saturating_sub(host.available), capacity, &outer, self.cpus)
    }

    /// Gives the group the limit of this budget, and protects what the sandboxes have `reserved` from reclaim.
    pub fn enforce(&self, budget: Budget, reserved: u64) -> io::Result<()> {
        let Some(group) = self.group() else { return Ok(()) };
        if !self.originals.exists() {
            // It needs no sync, because a reboot removes the group too.
            let draft = self.originals.with_extension("new");
            fs::write(&draft, serde_json::to_vec(&self.original_settings(group))?)?;
            fs::rename(draft, &self.originals)?;
        }
        let kernel = supply::uncounted_kernel_memory(group);
        let current = supply::number(group, &[V2_LIMIT, V1_LIMIT]).unwrap_or(u64::MAX).saturating_sub(kernel);
        let limit = budget.limit(current, reserved);
        if limit.abs_diff(current) > budget.tolerance() {
            let highest = self.original_limit(group).unwrap_or(u64::MAX);
            fs::write(group.join(self.limit_file()), (limit + kernel).min(highest).to_string())?;
            if self.is_v2() && self.throttles {
                fs::write(group.join(THROTTLE), budget.throttle(limit).to_string())?;
            }
        }
        if self.is_v2() { protect(group, reserved) } else { Ok(()) }
    }

    /// Undoes [`Self::enforce`], also that of an earlier run of the agent.
    pub fn lift(&self) -> io::Result<()> {
        let Some(group) = self.group().filter(|_| self.originals.exists()) else { return Ok(()) };
        for (file, text) in self.original_settings(group) {
            fs::write(group.join(file), text)?;
        }
        if self.is_v2() {
            protect(group, 0)?;
        }
        fs::remove_file(&self.originals)
    }

    /// Steers the kernel, which compares single processes, towards the sandboxes that exceed their reservations.
    ///
    /// Large reservations always need that, because their scores do not account for the group's limit. The others are measured
    /// only if memory `is_busy`, since an agent may have thousands.
    pub fn correct_scores(&self, sandboxes: &[Arc<SandboxSpec>], is_busy: bool) {
        let Some(limit) = self.group().and_then(|group| supply::number(group, &[V2_LIMIT, V1_LIMIT])) else {
            return;
        };
        for sandbox in sandboxes {
            let reserved = sandbox.needs().memory_bytes;
            let is_overcommitted = sandbox.overcommit() == Overcommit::Memory;
            let matters = reserved > limit / LARGE_PART || (is_busy && is_overcommitted);
            if !matters {
                continue;
            }
            for group in self.hierarchy.memory_groups(&sandbox.sandbox_id) {
                let exceeds = is_overcommitted && supply::memory_held(&group.path) > Some(reserved);
                for pid in group.members().unwrap_or_default() {
                    let path = format!("/proc/{pid}/oom_score_adj");
                    let score = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
                    let Some(score) = score else { continue };
                    let corrected = if exceeds {
                        oom_score::beyond_reservation(score)
                    } else {
                        score.min(oom_score::within_reservation(reserved, limit))
                    };
                    if corrected != score {
                        // It may have exited.
                        let _ = fs::write(&path, corrected.to_string());
                    }
                }
            }
        }
    }
}

/// A group is protected from the host's reclaim only as far as its ancestors are. The parent of the agent's group is shared
/// with the other agents of this host. Those above it are the operator's.
fn protect(group: &Path, reserved: u64) -> io::Result<()> {
    /// The kernel rounds down to a page, which is at most this large.
    const PAGE: u64 = 64 << 10;
    let protected = |group: &Path| supply::number(group, &[PROTECTION]);
    if protected(group).is_some_and(|current| current.abs_diff(reserved) < PAGE) {
        return Ok(());
    }
    fs::write(group.join(PROTECTION), reserved.to_string())?;
    let Some(shared) = group.parent() else { return Ok(()) };
    let total: u64 = fs::read_dir(shared)?.flatten().filter_map(|agent| protected(&agent.path())).sum();
    fs::write(shared.join(PROTECTION), total.to_string())
}

#[cfg(test)]
mod tests {
    use sandkeeper_volumes::disk_space::MIB;

    use super::*;

    /// Enforces a capacity of 1,000 MiB with a margin of 512 MiB, of which 300 MiB are reserved.
    fn enforced(hierarchy: Hierarchy, data_dir: &Path) -> Enclosure {
        let capacity = Capacity { memory_bytes: 1_000 * MIB, ..Capacity::default() };
        let hierarchy = Arc::new(hierarchy);
        let originals = data_dir.join(ORIGINALS);
        let enclosure = Enclosure { hierarchy, outside: None, originals, throttles: true, capacity, cpus: 1 };
        let host = Supply { total: 8_000 * MIB, available: 7_000 * MIB };
        enclosure.enforce(Budget::new(0, capacity, &[host], 1).unwrap(), 300 * MIB).unwrap();
        enclosure
    }

    #[test]
    fn version_1_gets_a_limit_within_the_operators_until_it_is_lifted() {
        for (original, expected) in [(5_000 * MIB, 1_512 * MIB), (1_200 * MIB, 1_200 * MIB)] {
            let dir = tempfile::tempdir().unwrap();
            let limit = || supply::number(dir.path(), &[V1_LIMIT]);
            fs::write(dir.path().join(V1_LIMIT), original.to_string()).unwrap();
            let enclosure =
                enforced(Hierarchy::V1(vec![(Controller::Memory, dir.path().to_owned())]), dir.path());
            assert_eq!(limit(), Some(expected));
            enclosure.lift().unwrap();
            assert_eq!(limit(), Some(original));
            fs::write(dir.path().join(V1_LIMIT), "4096").unwrap();
            enclosure.lift().unwrap();
            assert_eq!(limit(), Some(4_096), "the agent has not set it");
        }
    }

    #[test]
    fn version_2_is_also_throttled_and_protected_beside_another_agent() {
        let shared = tempfile::tempdir().unwrap();
        let own = shared.path().join("own");
        let other = shared.path().join("other");
        fs::create_dir(&own).unwrap();
        fs::create_dir(&other).unwrap();
        fs::write(other.join(PROTECTION), MIB.to_string()).unwrap();
        let amounts = || [V2_LIMIT, THROTTLE, PROTECTION].map(|file| supply::number(&own, &[file]));
        for file in [V2_LIMIT, THROTTLE] {
            fs::write(own.join(file), "max").unwrap();
        }
        let enclosure = enforced(Hierarchy::V2(own.clone()), &own);
        let limit = 1_512 * MIB;
        assert_eq!(amounts(), [limit, limit - limit / 20, 300 * MIB].map(Some));
        assert_eq!(supply::number(shared.path(), &[PROTECTION]), Some(301 * MIB));
        enclosure.lift().unwrap();
        assert_eq!(amounts(), [None, None, Some(0)]);
        assert_eq!(supply::number(shared.path(), &[PROTECTION]), Some(MIB));
    }
}
