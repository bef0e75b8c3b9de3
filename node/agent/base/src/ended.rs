//! How a workload ended. Runtimes produce this, and the planner consumes it.

use crate::spec::{SandboxSpec, SavedMemory};

const MIB: u64 = 1 << 20;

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
    /// The sandbox was saved to its machine volume, and has not run since.
    pub saved_memory: Option<SavedMemory>,
}

impl Ended {
    /// The memory that the sandbox may continue from. A sandbox whose expiry or lease ended during its save has none.
    pub fn memory_to_resume(&self) -> Option<SavedMemory> {
        self.saved_memory.clone().filter(|_| !self.expired && !self.lease_over)
    }

    /// The status reason of the sandbox with this spec: `reason`, and the memory limit if that was exceeded.
    pub fn status_reason(&self, spec: &SandboxSpec) -> String {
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
