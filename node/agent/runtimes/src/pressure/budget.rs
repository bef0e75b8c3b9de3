//! How much memory the sandboxes of an overcommitted agent may use together, and which of them pay for more. Pure.
//!
//! ```text
//! 0 ........ 70%: busy ... 85%: no new work ... usable: evictions ... + margin: the kernel's limit
//! ```
//! The margin is the agent's head start. The kernel compares single processes, so only the agent always chooses a sandbox
//! that exceeds its reservation.

use std::time::Duration;

use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_volumes::disk_space::MIB;

use super::policy::{Demand, Resource, ranked};
use crate::supply::Supply;

/// The most memory that one CPU fills in a millisecond.
const GROWTH_PER_CPU: u64 = 4 * MIB;
/// The margin for each CPU, and once more for the victims' exits.
const MARGIN_PER_CPU: u64 = 256 * MIB;

/// A state that begins above one percentage, and ends at a lower one, so that it does not flap.
#[derive(Clone, Copy)]
struct Band {
    begins: u64,
    ends: u64,
}

const BUSY_MEMORY: Band = Band { begins: 70, ends: 65 };
const FULL_MEMORY: Band = Band { begins: 85, ends: 80 };
const BUSY_CPU: Band = Band { begins: 80, ends: 60 };

impl Band {
    fn holds(self, held_before: bool, used: u64, total: u64) -> bool {
        used.saturating_mul(100) > total.saturating_mul(if held_before { self.ends } else { self.begins })
    }
}

/// How high the real use of an overcommitted agent is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    has_busy_cpus: bool,
    has_busy_memory: bool,
    /// The agent takes no new work.
    pub is_memory_full: bool,
}

impl Load {
    /// Whether placement should prefer other agents.
    pub fn is_busy(self) -> bool {
        self.has_busy_cpus || self.has_busy_memory
    }

    /// Whether the sandboxes use much of their usable memory.
    pub fn has_busy_memory(self) -> bool {
        self.has_busy_memory
    }

    /// Records that the sandboxes use `used_millis` of `total_millis`.
    pub fn record_cpu(&mut self, used_millis: u64, total_millis: u64) {
        self.has_busy_cpus = BUSY_CPU.holds(self.has_busy_cpus, used_millis, total_millis);
    }

    /// Records the use of memory. If that is not overcommitted, a new sandbox finds what it reserves, however full it is.
    pub fn record_memory(&mut self, budget: Budget, is_overcommitted: bool) {
        let Budget { used, usable, .. } = budget;
        self.has_busy_memory = BUSY_MEMORY.holds(self.has_busy_memory, used, usable);
        self.is_memory_full = is_overcommitted && FULL_MEMORY.holds(self.is_memory_full, used, usable);
    }
}

/// The memory of all sandboxes together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// What they hold, without caches.
    pub used: u64,
    /// What they may hold before evictions begin.
    pub usable: u64,
    /// What they can hold before the host itself runs short.
    ceiling: u64,
    margin: u64,
    cpus: u64,
}

impl Budget {
    /// `outer`: the memory of the host, and of the limited groups around the sandboxes. `None`: it is unknown.
    pub(super) fn new(used: u64, capacity: Capacity, outer: &[Supply], cpus: u64) -> Option<Self> {
        let total = outer.iter().map(|supply| supply.total).min()?;
        let spare = outer.iter().map(|supply| Resource::Memory.headroom(*supply)).min()?;
        let margin = (MARGIN_PER_CPU * (cpus + 1)).min(total / 8);
        let ceiling = used + spare;
        let usable = capacity.memory_bytes.min(ceiling.saturating_sub(margin));
        Some(Self { used, usable, ceiling, margin, cpus })
    }

    pub fn is_exceeded(self) -> bool {
        self.used > self.usable
    }

    /// The kernel's limit, which is `current` now. A lower limit must not itself make the kernel kill. It leaves space for
    /// all that is `reserved`, as far as the host has that.
    pub(super) fn limit(self, current: u64, reserved: u64) -> u64 {
        (self.usable + self.margin).max(current.min(self.used + self.margin)).max(reserved.min(self.ceiling))
    }

    /// Where version 2 begins to slow allocations down. The kernel's delay grows with the square of the excess, so a wider
    /// gap would stall sandboxes for hours while no agent evicts.
    pub(super) fn throttle(self, limit: u64) -> u64 {
        limit - (limit / 20).min(self.margin / 2).min(512 * MIB)
    }

    /// A smaller change of the limit is not worth a write.
    pub(super) fn tolerance(self) -> u64 {
        self.margin / 16
    }

    /// The time until the next reading: what all CPUs need to fill the rest.
    pub fn interval(self) -> Duration {
        let rest = self.usable.saturating_sub(self.used);
        Duration::from_millis((rest / (GROWTH_PER_CPU * self.cpus)).clamp(20, 1_000))
    }

    /// The positions of the sandboxes to evict: those furthest beyond their reservations, until the rest fits. `freeing`:
    /// what earlier victims still hold. It is empty if even all of them would not end the shortage.
    pub fn victims(self, demands: &[Demand], freeing: u64) -> Vec<usize> {
        let mut deficit = self.used.saturating_sub(freeing).saturating_sub(self.usable);
        let mut victims = Vec::new();
        // Every sandbox without a limit exceeds its reservation, but a small one is no part of the bet.
        let matters = |at: &usize| demands[*at].reserved > 0 || demands[*at].used > self.margin / 16;
        let mut candidates = ranked(demands, false).into_iter().filter(matters);
        while deficit > 0 {
            let Some(at) = candidates.next() else { return Vec::new() };
            deficit = deficit.saturating_sub(demands[at].used);
            victims.push(at);
        }
        victims
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The budget of an agent with 2 CPUs, on a host of 24,000 MiB. All amounts are in MiB.
    fn budget(used: u64, capacity: u64, available: u64) -> Budget {
        let capacity = Capacity { memory_bytes: capacity * MIB, ..Capacity::default() };
        Budget::new(used * MIB, capacity, &[Supply { total: 24_000 * MIB, available: available * MIB }], 2)
            .unwrap()
    }

    fn demand(used: u64, reserved: u64) -> Demand {
        Demand { used: used * MIB, reserved: reserved * MIB, ..Demand::default() }
    }

    #[test]
    fn the_capacity_or_the_host_bounds_the_budget() {
        assert_eq!(budget(100, 1_000, 20_000).usable, 1_000 * MIB);
        assert_eq!(budget(100, 1_000, 20_000).limit(u64::MAX, 0), 1_768 * MIB);
        let of_host = budget(2_000, 24_000, 20_000);
        assert_eq!(of_host.limit(u64::MAX, 0), (22_000 - 256) * MIB);
        assert_eq!(of_host.usable, (22_000 - 256 - 768) * MIB);
    }

    #[test]
    fn a_shortage_outside_does_not_push_the_limit_onto_the_sandboxes() {
        let squeezed = budget(2_000, 24_000, 0);
        assert!(squeezed.is_exceeded());
        assert_eq!(squeezed.limit(20_000 * MIB, 0), 2_768 * MIB);
        assert_eq!(squeezed.limit(2_100 * MIB, 0), 2_100 * MIB, "it does not follow their growth");
    }

    #[test]
    fn reservations_raise_the_limit_only_as_far_as_the_host_has_memory() {
        assert_eq!(budget(0, 1_000, 20_000).limit(u64::MAX, 5_000 * MIB), 5_000 * MIB);
        assert_eq!(budget(0, 24_000, 20_000).limit(u64::MAX, 24_000 * MIB), (20_000 - 256) * MIB);
    }

    #[test]
    fn throttling_begins_after_evictions_and_close_to_the_limit() {
        for capacity in [64, 1_000, 20_000] {
            let budget = budget(0, capacity, 23_000);
            let limit = budget.limit(u64::MAX, 0);
            assert!(
                (budget.usable.max(limit / 20 * 19)..limit).contains(&budget.throttle(limit)),
                "{capacity}"
            );
        }
    }

    #[test]
    fn one_round_evicts_as_many_as_it_takes_and_none_within_its_reservation() {
        let demands = [demand(600, 600), demand(100, 10), demand(300, 250), demand(150, 10), demand(5, 10)];
        let victims = |used, freeing| budget(used, 1_000, 20_000).victims(&demands, freeing * MIB);
        assert!(victims(1_000, 0).is_empty());
        assert_eq!(victims(1_001, 0), [3]);
        assert_eq!(victims(1_300, 0), [3, 1, 2]);
        assert_eq!(victims(1_300, 100), [3, 1]);
        assert!(victims(1_600, 0).is_empty(), "no eviction would end the shortage");
    }

    #[test]
    fn a_sandbox_without_a_limit_is_evicted_only_if_it_is_large() {
        let exceeded = budget(1_001, 1_000, 20_000);
        assert!(exceeded.victims(&[demand(2, 0)], 0).is_empty());
        assert_eq!(exceeded.victims(&[demand(2, 0), demand(200, 0)], 0), [1]);
    }

    #[test]
    fn an_agent_is_busy_and_then_full_before_it_evicts() {
        let mut load = Load::default();
        for (used, is_busy, is_full) in [
            (700, false, false),
            (710, true, false),
            (860, true, true),
            (810, true, true),
            (660, true, false),
            (650, false, false),
        ] {
            load.record_memory(budget(used, 1_000, 20_000), true);
            assert_eq!((load.is_busy(), load.is_memory_full), (is_busy, is_full), "{used}");
        }
        for (used_millis, is_busy) in [(1_500, false), (1_700, true), (1_300, true), (1_200, false)] {
            load.record_cpu(used_millis, 2_000);
            assert_eq!(load.is_busy(), is_busy, "{used_millis}");
        }
        load.record_memory(budget(990, 1_000, 20_000), false);
        assert!(load.is_busy() && !load.is_memory_full);
    }
}
