//! Removes the containers and shims that a killed containerd leaves.

use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, all_processes};
use test_wait::LONG;
use test_wait::blocking::try_for;

/// Kills every process of the containerd in this directory, which releases their mounts.
pub(super) fn clear(folder: &Path) {
    let _ = try_for(LONG, || {
        // A container survives its shim, so kill the containers first.
        let left = processes(folder);
        left.iter().copied().for_each(kill_and_thaw);
        left.is_empty()
    });
}

/// Kills a process that a test has left. On cgroup v1, a suspended sandbox dies only when it is thawed.
pub fn kill_and_thaw(pid: i32) {
    let groups = Process::new(pid).and_then(|process| process.cgroups()).map_or_default(|groups| groups.0);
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
