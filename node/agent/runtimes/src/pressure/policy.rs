//! When an agent is under pressure, and which sandbox pays for it. Pure.

use std::time::Duration;

use sandkeeper_agent_base::ended::OVERCOMMIT_ADVICE;
use sandkeeper_volumes::disk_space::{Level, MIB};

use crate::supply::Supply;

/// How long a shortage is watched for a sandbox that grows, before one that does not is evicted.
const OBSERVATION: Duration = Duration::from_secs(10);
/// Replaces [`OBSERVATION`] once less than half of the threshold is left.
const URGENT_OBSERVATION: Duration = Duration::from_millis(500);

/// What an agent can run out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    Memory,
    Disk,
    Inodes,
}

/// One sandbox's use of a resource.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    pub used: u64,
    pub reserved: u64,
    /// The recent increase of `used`.
    pub growth: u64,
    /// Its workload has ended, and only its files are left.
    pub has_exited: bool,
}

/// A resource that is below its threshold.
#[derive(Clone, Copy, Debug)]
pub struct Shortage {
    pub supply: Supply,
    /// What must be freed before anything becomes available: root has used blocks that are kept for it.
    pub overdraft: u64,
    /// The time between the first and the latest measurement of the sandboxes.
    pub observed: Duration,
    /// A sandbox that did not grow has been evicted since the pressure began.
    pub has_idle_victim: bool,
}

impl Shortage {
    /// Whether the sandboxes should be measured again soon, because growth may not have shown yet.
    pub fn is_new(self) -> bool {
        self.observed < URGENT_OBSERVATION
    }
}

/// The counters of a sandbox's control group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MemoryCounters {
    pub(super) kills: u64,
    /// How often it has hit a limit that it set itself.
    pub(super) inner_ooms: u64,
    /// Version 1 does not count those, but shows that it has once reached its own limit.
    pub(super) may_have_inner_ooms: bool,
    /// Of its whole life, with the page cache.
    pub(super) peak: u64,
    pub(super) used: u64,
    /// Without the page cache.
    pub(super) held: u64,
}

impl Demand {
    fn excess(self) -> u64 {
        self.used.saturating_sub(self.reserved)
    }
}

impl Resource {
    /// Its name in heartbeats and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Inodes => "inodes",
        }
    }

    /// The least that must be available: 5%, but no more than a large host needs.
    fn threshold(self, supply: Supply) -> u64 {
        match self {
            Self::Memory => (supply.total / 20).min(256 * MIB),
            Self::Disk => Level::Pressure.bytes(supply.total),
            Self::Inodes => (supply.total / 20).min(50_000),
        }
    }

    /// What can still be used before pressure begins.
    pub(super) fn headroom(self, supply: Supply) -> u64 {
        supply.available.saturating_sub(self.threshold(supply))
    }

    pub fn is_short(self, supply: Supply) -> bool {
        supply.available < self.threshold(supply)
    }

    /// Pressure ends somewhat above the threshold, so that it does not flap.
    pub fn is_relieved(self, supply: Supply) -> bool {
        supply.available >= self.relief(supply)
    }

    fn relief(self, supply: Supply) -> u64 {
        self.threshold(supply) / 4 * 5
    }

    /// A log that gets a few lines is not growth, and neither is a heap that fluctuates.
    pub fn is_growing(self, supply: Supply, demand: Demand) -> bool {
        demand.growth > self.threshold(supply) / if self == Self::Memory { 64 } else { 256 }
    }

    /// The time until the next reading: what a fast sandbox needs to use up the headroom.
    pub fn interval(self, supply: Supply) -> Duration {
        let per_millisecond = if self == Self::Inodes { 100 } else { 4 * MIB };
        Duration::from_millis((self.headroom(supply) / per_millisecond).clamp(100, 1_000))
    }

    /// The position of the running sandbox to evict: one that is growing, or else one whose removal ends the shortage.
    ///
    /// `None`: no eviction would help, or it is too early to know.
    pub fn victim(self, shortage: Shortage, demands: &[Demand]) -> Option<usize> {
        let Shortage { supply, overdraft, observed, has_idle_victim } = shortage;
        let threshold = self.threshold(supply);
        let running = ranked(demands, false);
        let are_the_cause = total_excess(demands, &running) >= supply.total / 2;
        let is_large = |at: &usize| demands[*at].excess() > threshold / 2;
        let restores = |at: &usize, level: u64| supply.available + demands[*at].used >= level + overdraft;
        let growth = |at: &usize| demands[*at].growth;
        let growing = running.iter().copied().filter(|at| self.is_growing(supply, demands[*at]));

        let hog = growing.clone().filter(|at| is_large(at) || restores(at, threshold)).max_by_key(growth);
        let observation = if supply.available < threshold / 2 { URGENT_OBSERVATION } else { OBSERVATION };
        if hog.is_some() || observed < observation {
            return hog;
        }
        let ends_it = |at: &usize| !has_idle_victim && restores(at, self.relief(supply));
        // Small sandboxes pay only if they are the cause together.
        let largest = running.iter().copied().find(|at| ends_it(at) && (is_large(at) || are_the_cause));
        largest.or_else(|| growing.max_by_key(growth).filter(|_| are_the_cause))
    }

    /// The positions of the exited sandboxes whose files are worth deleting, the largest first.
    pub fn leftovers(self, supply: Supply, demands: &[Demand]) -> Vec<usize> {
        let exited = ranked(demands, true);
        if total_excess(demands, &exited) > self.threshold(supply) / 4 { exited } else { Vec::new() }
    }

    /// The status reason of a victim.
    pub fn reason(self, Demand { used, reserved, .. }: Demand) -> String {
        let size = used.div_ceil(MIB);
        let name = self.name();
        let what = match self {
            Self::Memory if reserved == 0 => format!("{size} MiB without a reservation; set --memory"),
            Self::Memory => format!("{size} MiB with {} MiB reserved; {OVERCOMMIT_ADVICE}", reserved / MIB),
            Self::Disk => format!("{size} MiB outside volumes"),
            Self::Inodes => format!("{used} inodes outside volumes"),
        };
        format!("evicted: its agent ran short of {name}, and it used {what}")
    }
}

/// The positions of the exited or the running sandboxes that exceed their reservation, the furthest first.
pub(super) fn ranked(demands: &[Demand], has_exited: bool) -> Vec<usize> {
    let excess = |position: &usize| demands[*position].excess();
    let mut positions: Vec<_> =
        (0..demands.len()).filter(|at| demands[*at].has_exited == has_exited && excess(at) > 0).collect();
    positions.sort_by_key(|at| std::cmp::Reverse(excess(at)));
    positions
}

fn total_excess(demands: &[Demand], positions: &[usize]) -> u64 {
    positions.iter().map(|at| demands[*at].excess()).fold(0, u64::saturating_add)
}

/// Whether a sandbox has exhausted the memory between two readings: the kernel has killed one of its processes, and its
/// fall from a new peak accounts for much of what is available now. Otherwise it was a bystander, or has hit its own limit.
pub(super) fn caused_kill(supply: Supply, before: MemoryCounters, now: MemoryCounters) -> bool {
    now.kills > before.kills
        && now.inner_ooms == before.inner_ooms
        && now.peak > before.peak
        && !Resource::Memory.is_short(supply)
        && now.peak.saturating_sub(now.used) >= supply.available / 2
}

/// Whether the kernel has killed a process of a sandbox that has exceeded `reserved`, and not for the sandbox's own limit.
pub(super) fn was_killed_beyond(reserved: u64, before: MemoryCounters, now: MemoryCounters) -> bool {
    // An old peak may have been the page cache.
    let has_new_peak = now.peak > before.peak.max(reserved);
    now.kills > before.kills
        && now.inner_ooms == before.inner_ooms
        && !now.may_have_inner_ooms
        && (has_new_peak || before.held.max(now.held) > reserved)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn supply(total: u64, available: u64) -> Supply {
        Supply { total: total * MIB, available: available * MIB }
    }

    /// A shortage of 1,000 MiB, whose threshold is 50 MiB.
    fn shortage(available: u64) -> Shortage {
        Shortage {
            supply: supply(1_000, available),
            overdraft: 0,
            observed: OBSERVATION,
            has_idle_victim: false,
        }
    }

    fn idle(used: u64) -> Demand {
        Demand { used: used * MIB, ..Demand::default() }
    }

    fn growing(used: u64) -> Demand {
        Demand { growth: MIB, ..idle(used) }
    }

    fn victim(shortage: Shortage, demands: &[Demand]) -> Option<usize> {
        let victim = Resource::Disk.victim(shortage, demands);
        assert_eq!(Resource::Memory.victim(shortage, demands), victim);
        victim
    }

    #[test]
    fn a_copy_fails_before_it_causes_pressure() {
        for total in [1_000, 6_000, 17_000, 1_000_000].map(|size| size * MIB) {
            assert!(Resource::Disk.is_relieved(Supply { total, available: Level::Copies.bytes(total) }));
        }
    }

    #[test]
    fn pressure_begins_only_near_exhaustion() {
        let state = |supply| (Resource::Disk.is_short(supply), Resource::Disk.is_relieved(supply));
        assert_eq!(state(supply(1_000_000, 1_000)), (false, true));
        assert_eq!(state(supply(1_000_000, 767)), (true, false));
        assert_eq!(state(supply(1_000, 50)), (false, false));
        assert_eq!(state(supply(1_000, 49)), (true, false));
    }

    #[test]
    fn the_victim_is_furthest_beyond_its_reservation() {
        let reserving = |reserved, demand| Demand { reserved: reserved * MIB, ..demand };
        assert_eq!(
            victim(shortage(0), &[reserving(500, idle(500)), idle(100), reserving(250, idle(300))]),
            Some(1)
        );
        assert_eq!(victim(shortage(0), &[reserving(990, growing(990)), idle(1)]), None);
    }

    #[test]
    fn an_idle_sandbox_is_evicted_only_if_that_ends_the_shortage() {
        assert_eq!(victim(shortage(0), &[idle(27); 30]), None);
        assert_eq!(victim(shortage(0), &[Demand { growth: 4_096, ..idle(27) }]), None);
        assert_eq!(victim(shortage(0), &[idle(27), idle(70)]), Some(1));
        assert_eq!(victim(Shortage { overdraft: 20 * MIB, ..shortage(0) }, &[idle(70)]), None);
        assert_eq!(victim(shortage(0), &[idle(60)]), None, "the pressure would stay");
        assert_eq!(victim(Shortage { has_idle_victim: true, ..shortage(0) }, &[idle(70)]), None);
    }

    #[test]
    fn a_growing_sandbox_goes_first_unless_it_is_too_small_to_matter() {
        assert_eq!(victim(shortage(0), &[idle(800), growing(30)]), Some(1));
        assert_eq!(victim(shortage(48), &[idle(800), growing(5)]), Some(1));
        assert_eq!(victim(shortage(0), &[idle(800), growing(5)]), Some(0));
    }

    #[test]
    fn an_idle_sandbox_is_spared_until_growth_could_have_shown() {
        let early = |available| Shortage { observed: URGENT_OBSERVATION, ..shortage(available) };
        assert_eq!(victim(early(40), &[idle(800)]), None);
        assert_eq!(victim(early(40), &[growing(800)]), Some(0));
        assert_eq!(victim(early(10), &[idle(800)]), Some(0));
    }

    #[test]
    fn small_sandboxes_pay_only_if_they_are_the_cause_together() {
        assert_eq!(victim(shortage(0), &[growing(10); 20]), None);
        assert!(victim(shortage(0), &[growing(10); 90]).is_some());
        assert_eq!(victim(shortage(45), &[idle(20); 10]), None);
        assert!(victim(shortage(45), &[idle(20); 45]).is_some());
    }

    #[test]
    fn the_files_of_exited_sandboxes_go_first_if_that_helps() {
        let exited = |used| Demand { has_exited: true, ..idle(used) };
        let demands = [idle(800), exited(8), exited(9)];
        assert_eq!(Resource::Disk.leftovers(supply(1_000, 0), &demands), [2, 1]);
        assert!(Resource::Disk.leftovers(supply(1_000, 0), &demands[..2]).is_empty());
        assert_eq!(victim(shortage(0), &[exited(800), idle(1)]), None);
    }

    #[test]
    fn a_kill_for_the_agents_shortage_counts_only_beyond_the_reservation() {
        let before = MemoryCounters::default();
        let killed = MemoryCounters { kills: 1, peak: 100, ..before };
        assert!(was_killed_beyond(99, before, killed));
        assert!(!was_killed_beyond(100, before, killed));
        assert!(!was_killed_beyond(99, killed, killed), "an old kill");
        assert!(!was_killed_beyond(99, MemoryCounters { kills: 0, ..killed }, killed), "an old peak");
        assert!(was_killed_beyond(99, MemoryCounters { kills: 0, held: 100, ..killed }, killed));
        assert!(!was_killed_beyond(99, before, MemoryCounters { inner_ooms: 1, ..killed }));
        assert!(!was_killed_beyond(99, before, MemoryCounters { may_have_inner_ooms: true, ..killed }));
    }

    #[test]
    fn a_kill_by_the_kernel_counts_only_against_its_cause() {
        let healthy = supply(1_000, 600);
        let before = MemoryCounters::default();
        let hog = MemoryCounters { kills: 1, peak: 610 * MIB, used: 10 * MIB, ..before };
        assert!(caused_kill(healthy, before, hog));
        assert!(!caused_kill(supply(1_000, 20), before, hog));
        assert!(!caused_kill(healthy, before, MemoryCounters { kills: 0, ..hog }));
        assert!(!caused_kill(healthy, before, MemoryCounters { peak: 50 * MIB, ..hog }), "a bystander");
        assert!(!caused_kill(healthy, before, MemoryCounters { inner_ooms: 1, ..hog }), "its own limit");
        assert!(!caused_kill(healthy, MemoryCounters { kills: 0, ..hog }, hog), "an old peak");
    }
}
