//! Removes the containers and shims that a killed containerd leaves.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, all_processes};

/// Far longer than processes take to die of SIGKILL.
const LONG: Duration = Duration::from_secs(60);

/// Kills every process of the containerd in this directory, which releases their mounts.
pub(super) fn clear(folder: &Path) {
    let begun = Instant::now();
    loop {
        // A container survives its shim, so kill the containers first.
        let left = processes(folder);
        if left.is_empty() || begun.elapsed() > LONG {
            break;
        }
        for pid in left {
            kill_and_thaw(pid);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Kills a process that a test has left. On cgroup v1, a suspended sandbox dies only when it is thawed.
pub fn kill_and_thaw(pid: i32) {
    let groups =
        Process::new(pid).and_then(|process| process.cgroups()).map(|groups| groups.0).unwrap_or_default();
    // It may have exited.
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    for group in groups {
        if group.controllers == ["freezer"] && group.pathname.contains("/sandkeeper/") {
            let _ =
                std::fs::write(format!("/sys/fs/cgroup/freezer{}/freezer.state", group.pathname), "THAWED");
        }
    }
}

/// The containers and shims of the containerd in this directory. Shims name its socket, and containers are their
/// children.
pub(super) fn processes(folder: &Path) -> Vec<i32> {
    let Some(folder) = folder.to_str() else { return Vec::new() };
    let all: Vec<_> = all_processes().into_iter().flatten().flatten().collect();
    let is_shim = |process: &&Process| {
        process.cmdline().is_ok_and(|line| {
            line.first().is_some_and(|program| program.contains("containerd-shim"))
                && line.iter().any(|word| word.starts_with(folder))
        })
    };
    let shims: Vec<_> = all.iter().filter(is_shim).map(Process::pid).collect();
    let is_child = |process: &&Process| process.stat().is_ok_and(|stat| shims.contains(&stat.ppid));
    let children = all.iter().filter(is_child).map(Process::pid);
    children.chain(shims.iter().copied()).collect()
}
