//! Creates a user namespace with a network namespace that it owns. The network's name keeps both alive.
//!
//! A process with threads cannot create a user namespace, so the agent starts a helper.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, unshare};
use nix::unistd::seteuid;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::userns::{FIRST_HOST_ID, IdMap, MAPPED_IDS};

use crate::NAMESPACES;

/// Creates the namespaces, names the network `path`, and moves the calling thread into it. `program` has the helper.
/// Blocks.
pub fn create(program: &Path, path: &Path, ids: IdMap) -> io::Result<()> {
    with_helper(program, ids, |pid| netns::adopt(pid, path))
}

/// Creates a user namespace that lasts as long as the returned file. `program` has the helper. Blocks.
pub(crate) fn open_user_namespace(program: &Path, ids: IdMap) -> io::Result<File> {
    with_helper(program, ids, |pid| File::open(format!("/proc/{pid}/ns/user")))
}

/// Calls `keep` with the process ID of a helper in new namespaces. The helper exits afterwards.
fn with_helper<T>(program: &Path, ids: IdMap, keep: impl FnOnce(u32) -> io::Result<T>) -> io::Result<T> {
    let mut command = Command::new(program);
    command.arg(NAMESPACES).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut helper = command.spawn()?;
    let pid = helper.id();
    let ready = helper.stdout.take().map_or(Ok(()), |mut stdout| stdout.read_exact(&mut [0]));
    let kept = ready.and_then(|()| {
        for file in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{pid}/{file}"), map(ids))?;
        }
        keep(pid)
    });
    match String::from_utf8_lossy(&helper.wait_with_output()?.stderr).trim() {
        reason if kept.is_err() && !reason.is_empty() => Err(io::Error::other(reason)),
        _ => kept,
    }
}

/// The first id inside, the first id outside and the length of each range. None spans two ranges of the agent's own.
pub fn ranges(ids: IdMap) -> Vec<[u32; 3]> {
    match ids {
        IdMap::Rootless(1) => vec![[0, 0, 1]],
        IdMap::Rootless(count) => vec![[0, 0, 1], [1, 1, count - 1]],
        IdMap::Identity | IdMap::Shifted => vec![[0, FIRST_HOST_ID, MAPPED_IDS]],
    }
}

fn map(ids: IdMap) -> String {
    let line = |[inside, outside, count]: [u32; 3]| format!("{inside} {outside} {count}");
    ranges(ids).into_iter().map(line).collect::<Vec<_>>().join("\n")
}

/// The helper. It stays in the new namespaces until its input ends.
pub(crate) fn hold() -> io::Result<()> {
    // The kernel charges nested namespaces and inotify instances to the user who has created the outermost namespace.
    // With an unused id, a sandbox cannot use up the quota of root. An agent without root has no such id.
    let held = capabilities(None)?;
    // runc needs this capability to set the limits of a process in the namespace of another user.
    if held.effective.contains(CapabilitySet::SYS_RESOURCE)
        && seteuid((FIRST_HOST_ID + MAPPED_IDS + std::process::id()).into()).is_ok()
    {
        set_capabilities(None, held)?;
    }
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET)?;
    io::stdout().write_all(b"\n")?;
    io::stdin().read(&mut [0]).map(drop)
}
