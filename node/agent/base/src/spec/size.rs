//! A sandbox's CPU and memory: its limits, and the part of them that it reserves.

use serde::{Deserialize, Serialize};

use super::SandboxSpec;
use crate::capacity::Capacity;

/// The CPU and memory that an agent sets aside for a sandbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Bytes of memory.
    pub memory_bytes: u64,
}

/// The part of a [`SandboxSpec`] that can change while the sandbox runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The CPU limit, in thousandths of a CPU. 0: none.
    pub cpu_millis: u64,
    /// The memory limit. 0: none.
    pub memory_bytes: u64,
    /// See [`SandboxSpec::reservation`].
    pub reservation: Option<Reservation>,
}

/// Which limits exceed their reservations, in the order of the risk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overcommit {
    /// Everything is reserved in full.
    #[default]
    None,
    /// Only CPU, whose shortage makes sandboxes slow.
    Cpu,
    /// Memory, whose shortage ends sandboxes, and possibly CPU.
    Memory,
}

impl SandboxSpec {
    /// Its limits and its reservation.
    pub fn size(&self) -> Size {
        Size { cpu_millis: self.cpu_millis, memory_bytes: self.memory_bytes, reservation: self.reservation }
    }

    /// Replaces its limits and its reservation.
    pub fn set_size(&mut self, size: Size) {
        self.cpu_millis = size.cpu_millis;
        self.memory_bytes = size.memory_bytes;
        self.reservation = size.reservation;
    }

    /// The capacity that it needs: a slot, and what it reserves. That is never more than its limits.
    pub fn needs(&self) -> Capacity {
        let in_full = Reservation { cpu_millis: self.cpu_millis, memory_bytes: self.memory_bytes };
        let reserved = self.reservation.unwrap_or(in_full);
        Capacity {
            slots: 1,
            cpu_millis: reserved.cpu_millis.min(self.cpu_millis),
            memory_bytes: reserved.memory_bytes.min(self.memory_bytes),
        }
    }

    /// Of what it reserves less than its limit.
    pub fn overcommit(&self) -> Overcommit {
        let reserved = self.needs();
        if reserved.memory_bytes < self.memory_bytes {
            Overcommit::Memory
        } else if reserved.cpu_millis < self.cpu_millis {
            Overcommit::Cpu
        } else {
            Overcommit::None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_needs_its_reservation_or_else_its_limits() {
        let mut spec = SandboxSpec { cpu_millis: 1_000, memory_bytes: 400, ..SandboxSpec::default() };
        assert_eq!(spec.needs(), Capacity { slots: 1, cpu_millis: 1_000, memory_bytes: 400 });
        assert_eq!(spec.overcommit(), Overcommit::None);
        spec.reservation = Some(Reservation { cpu_millis: 50, memory_bytes: 900 });
        assert_eq!(spec.needs(), Capacity { slots: 1, cpu_millis: 50, memory_bytes: 400 });
        assert_eq!(spec.overcommit(), Overcommit::Cpu);
    }

    #[test]
    fn the_reservation_and_the_devices_are_stored_only_if_they_are_set() {
        let plain = serde_json::to_string(&SandboxSpec::default()).unwrap();
        assert!(!plain.contains("reservation") && !plain.contains("devices"), "{plain}");
        assert_eq!(serde_json::from_str::<SandboxSpec>(&plain).unwrap(), SandboxSpec::default());
        let spec = SandboxSpec {
            reservation: Some(Reservation { cpu_millis: 50, memory_bytes: 100 }),
            devices: vec!["nvidia.com/gpu=0".to_owned()],
            ..SandboxSpec::default()
        };
        let stored = serde_json::to_string(&spec).unwrap();
        assert_eq!(serde_json::from_str::<SandboxSpec>(&stored).unwrap(), spec);
    }
}
