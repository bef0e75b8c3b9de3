//! When an agent is under pressure, and which sandbox pays for it. Pure.

use std::time::Duration;

use crate::supply::Supply;

const MIB: u64 = 1 << 20;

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
    /// Its workload has ended, and only its files are left.
    pub has_exited: bool,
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
        (supply.total / 20).min(match self {
            Self::Memory => 256 * MIB,
            // Builds begin to stop by themselves at 512 MiB, whoever has filled the disk.
            Self::Disk => 768 * MIB,
            Self::Inodes => 50_000,
        })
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
        supply.available >= self.threshold(supply) / 4 * 5
    }

    /// The time until the next reading: what a fast sandbox needs to use up the headroom.
    pub fn interval(self, supply: Supply) -> Duration {
        let per_millisecond = if self == Self::Inodes { 100 } else { 4 * MIB };
        Duration::from_millis((self.headroom(supply) / per_millisecond).clamp(100, 1_000))
    }

    /// The position of the running sandbox that is furthest beyond its reservation.
    ///
    /// `None`: no eviction would help, because each sandbox would free little and they are not the cause together.
    pub fn victim(self, supply: Supply, demands: &[Demand]) -> Option<usize> {
        let (running, together) = ranked(demands, false);
        let helps = |first: &usize| {
            demands[*first].excess() > self.threshold(supply) / 2 || together >= supply.total / 2
        };
        running.first().copied().filter(helps)
    }

    /// The positions of the exited sandboxes whose files are worth deleting, the largest first.
    pub fn leftovers(self, supply: Supply, demands: &[Demand]) -> Vec<usize> {
        let (exited, together) = ranked(demands, true);
        if together > self.threshold(supply) / 4 { exited } else { Vec::new() }
    }

    /// The status reason of a victim.
    pub fn reason(self, Demand { used, reserved, .. }: Demand) -> String {
        let (size, name) = (used.div_ceil(MIB), self.name());
        let what = match self {
            Self::Memory if reserved == 0 => format!("{size} MiB without a reservation; set --memory"),
            Self::Memory => format!("{size} MiB with {} MiB reserved; raise --memory", reserved / MIB),
            Self::Disk => format!("{size} MiB outside volumes"),
            Self::Inodes => format!("{used} inodes outside volumes"),
        };
        format!("evicted: its agent ran short of {name}, and it used {what}")
    }
}

/// The positions of the exited or the running sandboxes that exceed their reservation, the furthest first, and their total excess.
fn ranked(demands: &[Demand], has_exited: bool) -> (Vec<usize>, u64) {
    let excess = |position: &usize| demands[*position].excess();
    let mut positions: Vec<_> =
        (0..demands.len()).filter(|at| demands[*at].has_exited == has_exited && excess(at) > 0).collect();
    positions.sort_by_key(|at| std::cmp::Reverse(excess(at)));
    let together = positions.iter().map(excess).fold(0, u64::saturating_add);
    (positions, together)
}

/// Whether a sandbox in which the kernel has killed a process is what exhausted the memory: its fall from `peak` to `used`
/// accounts for much of what is available now. Otherwise it was a bystander, or has hit a limit that it set itself.
pub(super) fn caused_kill(supply: Supply, peak: u64, used: u64) -> bool {
    !Resource::Memory.is_short(supply) && peak.saturating_sub(used) >= supply.available / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn supply(total: u64, available: u64) -> Supply {
        Supply { total: total * MIB, available: available * MIB }
    }

    /// The victim when 1,000 MiB are exhausted.
    fn victim(demands: &[(u64, u64, bool)]) -> Option<usize> {
        let demand = |&(used, reserved, has_exited): &(u64, u64, bool)| Demand {
            used: used * MIB,
            reserved: reserved * MIB,
            has_exited,
        };
        Resource::Disk.victim(supply(1_000, 0), &demands.iter().map(demand).collect::<Vec<_>>())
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
        assert_eq!(victim(&[(500, 500, false), (100, 0, false), (300, 250, false)]), Some(1));
        assert_eq!(victim(&[(990, 990, false), (1, 0, false)]), None);
    }

    #[test]
    fn small_sandboxes_pay_only_if_they_are_the_cause_together() {
        assert_eq!(victim(&[(10, 0, false); 20]), None);
        assert!(victim(&[(10, 0, false); 90]).is_some());
    }

    #[test]
    fn the_files_of_exited_sandboxes_go_first_if_that_helps() {
        let demands = [(800, false), (8, true), (9, true)].map(|(size, has_exited)| Demand {
            used: size * MIB,
            reserved: 0,
            has_exited,
        });
        assert_eq!(Resource::Disk.leftovers(supply(1_000, 0), &demands), [2, 1]);
        assert!(Resource::Disk.leftovers(supply(1_000, 0), &demands[..2]).is_empty());
        assert_eq!(victim(&[(800, 0, true), (1, 0, false)]), None);
    }

    #[test]
    fn a_kill_by_the_kernel_counts_only_against_its_cause() {
        assert!(caused_kill(supply(1_000, 600), 610 * MIB, 10 * MIB));
        assert!(!caused_kill(supply(1_000, 600), 50 * MIB, 10 * MIB));
        assert!(!caused_kill(supply(1_000, 20), 50 * MIB, 10 * MIB));
    }
}
