//! The counters of a sandbox, for repeated reading.

use std::time::Duration;

use sandkeeper_async::blocking;

use super::Subject;
use super::cgroups::Groups;

/// The control groups that count a sandbox's CPU time and memory.
pub struct Counters {
    cpu: Groups,
    memory: Groups,
}

impl Counters {
    /// `None`: the sandbox has exited, or no control group counts its CPU time. A scan of /proc would cost too much.
    pub(in crate::runtime) async fn find(sandbox_id: &str, subject: Subject) -> Option<Self> {
        let sandbox_id = sandbox_id.to_owned();
        blocking(move || {
            let groups = Groups::find(subject.member, &sandbox_id).ok()?;
            let memory = groups.first_with(Groups::memory_bytes).unwrap_or_default();
            Some(Self { cpu: groups.first_with(Groups::cpu_time)?, memory })
        })
        .await
    }

    /// Blocks.
    pub fn cpu_time(&self) -> Option<Duration> {
        self.cpu.cpu_time()
    }

    /// The memory in use, without reclaimable page cache. Blocks.
    pub fn memory_bytes(&self) -> Option<u64> {
        self.memory.memory_bytes()
    }
}
