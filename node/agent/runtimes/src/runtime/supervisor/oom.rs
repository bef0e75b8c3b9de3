//! Confirms from outside the sandbox that a process was killed for lack of memory.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use sandkeeper_agent_shim::cgroup::{Group, OOM_COUNTERS};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::{ProcessLimit, ProcessUsage};
use serde::{Deserialize, Serialize};

/// The files in which these control groups count out-of-memory kills, in either version.
pub(in crate::runtime) fn oom_counters(groups: &[Group]) -> Vec<PathBuf> {
    let files = |group: &Group| OOM_COUNTERS.map(|name| group.path.join(name));
    groups.iter().flat_map(files).collect()
}

/// A sandbox's count of out-of-memory kills.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::runtime) struct OomKills {
    counters: Vec<PathBuf>,
    /// The count before the task started.
    before: u64,
    /// Only the guest's kernel counts them, so its report cannot be confirmed.
    in_guest: bool,
}

impl OomKills {
    /// Reads the current count. Blocks.
    pub(in crate::runtime) fn read(counters: Vec<PathBuf>) -> Self {
        Self { before: count(&counters), counters, in_guest: false }
    }

    /// For a virtual machine.
    pub(in crate::runtime) fn in_guest() -> Self {
        Self { in_guest: true, ..Self::default() }
    }

    /// Clears the memory limits that the supervisor reports for these exit codes, unless the code is that of SIGKILL and
    /// the count has risen. A shell passes that code on from its child.
    ///
    /// `is_new`: the processes started after the count was read. For older ones, any kill in the sandbox counts.
    pub(super) async fn confirm(&self, mut exits: Vec<(i32, &mut ProcessUsage)>, is_new: bool) {
        exits.retain(|(_, usage)| usage.limit() == ProcessLimit::Memory);
        if exits.is_empty() {
            return;
        }
        let counters = self.counters.clone();
        let before = if is_new { self.before } else { 0 };
        let has_risen = self.in_guest || blocking(move || count(&counters)).await > before;
        for (exit_code, usage) in exits {
            if !has_risen || exit_code != 128 + Signal::SIGKILL as i32 {
                usage.set_limit(ProcessLimit::Unspecified);
            }
        }
    }
}

fn count(counters: &[PathBuf]) -> u64 {
    let kills = |text: String| text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok());
    counters.iter().find_map(|path| kills(fs::read_to_string(path).ok()?)).unwrap_or(0)
}
