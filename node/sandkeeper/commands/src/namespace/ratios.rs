//! The overcommit ratios of a quota.

use sandkeeper_client::v1;

/// The ratio with which a sandbox reserves its limit in full.
pub const IN_FULL: u32 = 1000;

/// Both ratios, in thousandths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ratios {
    pub cpu: u32,
    pub memory: u32,
}

impl Ratios {
    /// The ratios of a quota, if it overcommits CPU or memory.
    pub fn if_overcommitted(quota: &v1::Quota) -> Option<Self> {
        let rules = quota.rules.as_ref()?;
        let cpu = rules.cpu_overcommit_millis.unwrap_or(IN_FULL);
        let memory = rules.memory_overcommit_millis.unwrap_or(IN_FULL);
        (cpu.max(memory) > IN_FULL).then_some(Self { cpu, memory })
    }
}
