//! Processes of a sandbox that are found by their mark: those that no shim has as its children.

use std::ffi::OsStr;
use std::io;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, all_processes};

use super::{GENERATION_VARIABLE, ID_VARIABLE, ShimSpec};

/// Sends SIGKILL to every process that has the sandbox's id and generation in its environment, and says how many there were. (Another
/// generation may run under another agent of this machine.)
pub fn kill_marked(spec: &ShimSpec) -> io::Result<usize> {
    let mut found = 0;
    for process in all_processes().map_err(io::Error::other)?.flatten() {
        if is_marked(&process, spec) {
            found += 1;
            // One that has ended in between is as good.
            let _ = kill(Pid::from_raw(process.pid()), Signal::SIGKILL);
        }
    }
    Ok(found)
}

/// Whether the process has the sandbox's id and generation in its environment.
pub(super) fn is_marked(process: &Process, spec: &ShimSpec) -> bool {
    // This fails for a process that has exited or belongs to another user. The agent starts none as another user.
    let Ok(environment) = process.environ() else { return false };
    let has =
        |name: &str, value: &str| environment.get(OsStr::new(name)).is_some_and(|found| **found == *value);
    // Older agents did not set the generation.
    has(ID_VARIABLE, &spec.sandbox.sandbox_id)
        && spec.envs.get(GENERATION_VARIABLE).is_none_or(|generation| has(GENERATION_VARIABLE, generation))
}
