//! How a workload ended. Runtimes produce this, and the planner consumes it.

use crate::spec::{Overcommit, SandboxSpec, SavedMemory};

const MIB: u64 = 1 << 20;
/// What to do about the eviction of a sandbox that has exceeded its reservation.
pub const OVERCOMMIT_ADVICE: &str = "raise --memory, or lower the quota's --memory-overcommit";

/// How a workload ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ended {
    /// The exit code, or 128 plus the signal's number. `None`: it was not observed.
    pub exit_code: Option<i32>,
    /// A description for users.
    pub reason: String,
    /// The sandbox was stopped because it expired.
    pub expired: bool,
    /// The sandbox was killed because its lease expired.
    pub lease_over: bool,
    /// The kernel killed the workload because it ran out of memory.
    pub out_of_memory: bool,
    /// The sandbox had not reached its own memory limit then.
    pub below_memory_limit: bool,
    /// The sandbox was saved to its machine volume, and has not run since.
    pub saved_memory: Option<SavedMemory>,
}

impl Ended {
    /// The memory that the sandbox may continue from. A sandbox whose expiry or lease ended during its save has none.
    pub fn memory_to_resume(&self) -> Option<SavedMemory> {
        self.saved_memory.clone().filter(|_| !self.expired && !self.lease_over)
    }

    /// Whether the kernel has killed the overcommitted sandbox with this spec because its agent was short of memory.
    pub fn is_eviction(&self, spec: &SandboxSpec) -> bool {
        self.out_of_memory && self.below_memory_limit && spec.overcommit() == Overcommit::Memory
    }

    /// The status reason of the sandbox with this spec: `reason`, and the memory limit if that was exceeded.
    pub fn status_reason(&self, spec: &SandboxSpec) -> String {
        if self.is_eviction(spec) {
            let reserved = spec.needs().memory_bytes / MIB;
            return format!(
                "evicted: its agent ran short of memory, and the kernel killed it with {reserved} MiB reserved; \
                 {OVERCOMMIT_ADVICE}"
            );
        }
        match spec.memory_bytes {
            bytes if bytes == 0 || !self.out_of_memory => self.reason.clone(),
            bytes if bytes % MIB == 0 => format!("{} (limit {} MiB)", self.reason, bytes / MIB),
            bytes => format!("{} (limit {bytes} bytes)", self.reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Reservation;

    #[test]
    fn a_kill_below_the_limit_is_an_eviction_only_if_memory_is_overcommitted() {
        let killed = Ended { out_of_memory: true, below_memory_limit: true, ..Ended::default() };
        let in_full = SandboxSpec { memory_bytes: 128 * MIB, ..SandboxSpec::default() };
        let reservation = Some(Reservation { cpu_millis: 0, memory_bytes: 32 * MIB });
        let overcommitted = SandboxSpec { reservation, ..in_full.clone() };
        assert!(killed.is_eviction(&overcommitted) && !killed.is_eviction(&in_full));
        assert!(killed.status_reason(&overcommitted).contains("with 32 MiB reserved"));
        assert!(!Ended { below_memory_limit: false, ..killed }.is_eviction(&overcommitted));
    }

    #[test]
    fn an_out_of_memory_reason_names_the_limit() {
        let reason = |out_of_memory, memory_bytes| {
            let ended = Ended { reason: "out of memory".to_owned(), out_of_memory, ..Ended::default() };
            ended.status_reason(&SandboxSpec { memory_bytes, ..SandboxSpec::default() })
        };
        assert_eq!(reason(true, 128 * MIB), "out of memory (limit 128 MiB)");
        assert_eq!(reason(true, 5_000_000), "out of memory (limit 5000000 bytes)");
        assert_eq!(reason(true, 0), "out of memory");
        assert_eq!(reason(false, 128 * MIB), "out of memory");
    }
}
