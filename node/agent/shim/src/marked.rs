//! Finds a sandbox's processes by their mark, including those that are not children of its shim.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd as _;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, Stat, all_processes};

use super::fork_client::{ForkClient, nothing};
use super::{GENERATION_VARIABLE, ID_VARIABLE, MARKED, ShimProcess, ShimSpec};

/// Takes one step towards killing the marked processes and their descendants, and returns how many were alive. Call it
/// until that is 0. The mark includes the generation, because another one may run under another agent of this host.
pub fn kill_marked(spec: &ShimSpec) -> io::Result<usize> {
    let members = members(spec, None)?;
    let alive = || members.iter().filter(|(stat, _)| !matches!(stat.state, 'Z' | 'X'));
    // An unmarked process is found only through a marked ancestor, such as the supervisor, so those die last.
    let has_unmarked = alive().any(|(_, marked)| !marked);
    for (stat, marked) in &members {
        let signal = if *marked && has_unmarked { Signal::SIGSTOP } else { Signal::SIGKILL };
        // It may have exited meanwhile.
        let _ = kill(Pid::from_raw(stat.pid), signal);
    }
    Ok(alive().count())
}

/// The marked processes, their descendants, and those of `shim`, each with whether it is marked. Parents precede their
/// children.
pub fn members(spec: &ShimSpec, shim: Option<ShimProcess>) -> io::Result<Vec<(Stat, bool)>> {
    members_given(spec, shim, marked_outside(spec).as_ref())
}

/// The marked processes, if this process is in a user namespace that hides their marks. Without the server outside it,
/// the shim's descendants are still found.
pub fn marked_outside(spec: &ShimSpec) -> Option<HashSet<i32>> {
    let (id, generation) = mark(spec);
    list_outside(ForkClient::outside().filter(|_| spec.container.is_none())?, id, generation).ok()
}

fn mark(spec: &ShimSpec) -> (&str, &str) {
    (&spec.sandbox.sandbox_id, spec.envs.get(GENERATION_VARIABLE).map_or("", String::as_str))
}

/// Like [`members`], with a result of [`marked_outside`].
#[expect(clippy::implicit_hasher, reason = "the set comes from this module")]
pub fn members_given(
    spec: &ShimSpec,
    shim: Option<ShimProcess>,
    listed: Option<&HashSet<i32>>,
) -> io::Result<Vec<(Stat, bool)>> {
    let mut children: HashMap<i32, Vec<(Stat, bool)>> = HashMap::new();
    let mut pids = HashSet::new();
    let (id, generation) = mark(spec);
    for process in all_processes().map_err(io::Error::other)?.flatten() {
        if let Ok(stat) = process.stat() {
            pids.insert(stat.pid);
            let marked = listed.map_or_else(
                || is_marked(&process, id.as_ref(), generation.as_ref()),
                |pids| pids.contains(&stat.pid),
            );
            children.entry(stat.ppid).or_default().push((stat, marked));
        }
    }
    // Each entry is a parent, and whether all of its children belong to the sandbox.
    let mut parents: Vec<_> =
        children.keys().filter(|pid| !pids.contains(pid)).map(|pid| (*pid, false)).collect();
    let mut members = Vec::new();
    while let Some((parent, inherited)) = parents.pop() {
        for (stat, marked) in children.remove(&parent).unwrap_or_default() {
            let is_shim = shim.is_some_and(|shim| (stat.pid, stat.starttime) == (shim.pid, shim.start_ticks));
            let is_member = !is_shim && (inherited || marked);
            parents.push((stat.pid, is_member || is_shim));
            members.extend(is_member.then_some((stat, marked)));
        }
    }
    Ok(members)
}

/// Has a helper list the marked processes. From inside a user namespace, the environment of others is unreadable.
fn list_outside(client: &ForkClient, id: &str, generation: &str) -> io::Result<HashSet<i32>> {
    let (reader, writer) = io::pipe()?;
    let null = nothing()?;
    client.start(
        &["sandkeeper", MARKED, id, generation].map(OsStr::new),
        [null.as_fd(), writer.as_fd(), null.as_fd()],
    )?;
    drop(writer);
    Ok(serde_json::from_str(&io::read_to_string(reader)?)?)
}

/// That helper.
pub(super) fn print(id: &OsStr, generation: &OsStr) -> io::Result<()> {
    let marked = all_processes()
        .map_err(io::Error::other)?
        .flatten()
        .filter(|process| is_marked(process, id, generation));
    Ok(serde_json::to_writer(io::stdout(), &marked.map(|process| process.pid).collect::<Vec<_>>())?)
}

/// Whether the process has this sandbox id and generation in its environment.
fn is_marked(process: &Process, id: &OsStr, generation: &OsStr) -> bool {
    // This fails for a process that has exited or belongs to another user. The agent starts none as another user.
    let Ok(environment) = process.environ() else { return false };
    let has =
        |name: &str, value: &OsStr| environment.get(OsStr::new(name)).is_some_and(|found| found == value);
    // Older agents did not set the generation.
    has(ID_VARIABLE, id) && (generation.is_empty() || has(GENERATION_VARIABLE, generation))
}
