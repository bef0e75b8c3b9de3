//! Amounts of slots, CPU and memory.

use serde::{Deserialize, Serialize};

/// The memory of a virtual machine that requests no amount.
pub(crate) const DEFAULT_VM_MEMORY_BYTES: u64 = 512 << 20;

/// The resources that a sandbox requests in addition to one slot. 0: no specific amount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Bytes.
    pub memory_bytes: u64,
}

/// An agent's total, allocated or free capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// How many sandboxes.
    pub slots: u64,
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Bytes.
    pub memory_bytes: u64,
}

impl Capacity {
    /// One slot with these resources: what one allocation takes.
    pub fn of(resources: Resources) -> Self {
        Self { slots: 1, cpu_millis: resources.cpu_millis, memory_bytes: resources.memory_bytes }
    }

    /// The sum.
    ///
    /// # Panics
    /// On overflow, which `limits` excludes.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.checked_plus(other).expect("limits keep every sum below 2^64")
    }

    /// The sum; None on overflow.
    pub(crate) fn checked_plus(self, other: Self) -> Option<Self> {
        Some(Self {
            slots: self.slots.checked_add(other.slots)?,
            cpu_millis: self.cpu_millis.checked_add(other.cpu_millis)?,
            memory_bytes: self.memory_bytes.checked_add(other.memory_bytes)?,
        })
    }

    /// The difference.
    ///
    /// # Panics
    /// If `other` is more: a release of what was never taken.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        let sub = |a: u64, b: u64| a.checked_sub(b).expect("only what was allocated is released");
        Self {
            slots: sub(self.slots, other.slots),
            cpu_millis: sub(self.cpu_millis, other.cpu_millis),
            memory_bytes: sub(self.memory_bytes, other.memory_bytes),
        }
    }

    /// What remains after subtracting `taken`. It saturates at zero, because an agent may return with less capacity.
    #[must_use]
    pub fn left(self, taken: Self) -> Self {
        Self {
            slots: self.slots.saturating_sub(taken.slots),
            cpu_millis: self.cpu_millis.saturating_sub(taken.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_sub(taken.memory_bytes),
        }
    }
}
