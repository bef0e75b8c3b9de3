//! Freezing with SIGSTOP, for a sandbox without a cgroup freezer, or whose guard could not thaw it.
//!
//! Parents are stopped before their children and continued after them. A shell with job control would otherwise see
//! its foreground job stop, and move it to the background.

use std::collections::HashSet;
use std::io;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, Stat};

use crate::files::{ShimProcess, ShimSpec};
use crate::marked::members;

/// Stops a sandbox one level of its process tree at a time.
#[derive(Debug, Default)]
pub(super) struct Stopper {
    signalled: HashSet<i32>,
    /// The previous pass found every process stopped.
    was_stopped: bool,
}

impl Stopper {
    /// Signals the running processes whose parents have stopped. Returns `true` after two passes that found nothing
    /// running, because one pass can miss a process that is forked while /proc is listed.
    pub(super) fn advance(&mut self, members: Vec<Stat>) -> bool {
        let mut running = HashSet::new();
        for Stat { pid, ppid, state, .. } in members {
            // A process in uninterruptible sleep, such as the parent of a vfork, stops before it returns to user
            // space. A zombie is signalled as well, because its other threads may still run.
            if self.signalled.contains(&pid) && matches!(state, 'T' | 't' | 'D' | 'Z' | 'X') {
                continue;
            }
            running.insert(pid);
            if !running.contains(&ppid) {
                self.signalled.insert(pid);
                // It may have exited meanwhile.
                let _ = kill(Pid::from_raw(pid), Signal::SIGSTOP);
            }
        }
        let is_stopped = running.is_empty();
        let is_settled = self.was_stopped && is_stopped;
        self.was_stopped = is_stopped;
        is_settled
    }
}

/// Sends SIGCONT to all processes of the sandbox.
pub(super) fn continue_all(members: &[Stat]) {
    for member in members.iter().rev() {
        // It may have exited meanwhile.
        let _ = kill(Pid::from_raw(member.pid), Signal::SIGCONT);
    }
}

/// The processes of a process sandbox. Parents precede their children.
pub(super) fn sandbox_members(spec: &ShimSpec, shim: ShimProcess) -> io::Result<Vec<Stat>> {
    Ok(members(spec, Some(shim))?.into_iter().map(|member| member.stat).collect())
}

/// The processes in a control group, oldest first, so that parents precede their children.
pub(super) fn group_members(group: &Path) -> io::Result<Vec<Stat>> {
    let listed = std::fs::read_to_string(group.join("cgroup.procs"))?;
    let stat = |pid: &str| Process::new(pid.parse().ok()?).and_then(|process| process.stat()).ok();
    let mut found: Vec<_> = listed.lines().filter_map(stat).collect();
    found.sort_by_key(|stat| (stat.starttime, stat.pid));
    Ok(found)
}
