//! The resources that an agent offers and that sandboxes use.

/// An amount of resources: an agent's total, or the part that is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The number of sandboxes.
    pub slots: u64,
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Bytes of memory.
    pub memory_bytes: u64,
}
