//! Confirms from outside the sandbox that a process was killed for lack of memory.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use sandkeeper_proto::v1::{ProcessLimit, ProcessUsage};

use crate::blocking::blocking;
use crate::shim::cgroup::Group;

/// The files in which these control groups count out-of-memory kills, in either version.
pub(in crate::runtime) fn oom_counters(groups: &[Group]) -> Vec<PathBuf> {
    let files = |group: &Group| ["memory.events", "memory.oom_control"].map(|name| group.path.join(name));
    groups.iter().flat_map(files).collect()
}

/// A sandbox's count of out-of-memory kills.
#[derive(Debug, Default)]
pub(in crate::runtime) struct OomKills {
    counters: Vec<PathBuf>,
    /// The count before the task started.
    before: u64,
}

impl OomKills {
    /// Reads the current count. Blocks.
    pub(in crate::runtime) fn read(counters: Vec<PathBuf>) -> Self {
        Self { before: count(&counters), counters }
    }

    /// Clears a memory limit that the supervisor reports, unless SIGKILL ended the process and the count has risen.
    /// `is_new`: the process started after the count was read. For an older one, any kill in the sandbox counts.
    pub(super) async fn confirm(&self, usage: &mut ProcessUsage, is_new: bool) {
        if usage.limit() != ProcessLimit::Memory {
            return;
        }
        let (counters, before) = (self.counters.clone(), if is_new { self.before } else { 0 });
        if usage.signal != Signal::SIGKILL as i32 || blocking(move || count(&counters)).await <= before {
            usage.set_limit(ProcessLimit::Unspecified);
        }
    }
}

fn count(counters: &[PathBuf]) -> u64 {
    let kills = |text: String| text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok());
    counters.iter().find_map(|path| kills(fs::read_to_string(path).ok()?)).unwrap_or(0)
}
