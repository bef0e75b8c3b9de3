//! Finds a sandbox's processes by their mark, including those that are not children of its shim.
//!
//! The *mark* is the sandbox's id and generation in a process's environment.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd as _;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, Stat, all_processes};

use crate::forking::client::{ForkClient, nothing};
use crate::{GENERATION_VARIABLE, ID_VARIABLE, MARKED, ShimProcess, ShimSpec};

/// A process of a sandbox.
pub struct Member {
    pub stat: Stat,
    /// Otherwise it belongs to the sandbox only through an ancestor.
    pub is_marked: bool,
}

/// Takes one step towards killing the marked processes and their descendants, and returns how many were alive. Call it
/// until that is 0. The mark includes the generation, because another one may run under another agent of this host.
pub fn kill_marked(spec: &ShimSpec) -> io::Result<usize> {
    let members = members(spec, None)?;
    let alive = || members.iter().filter(|member| !matches!(member.stat.state, 'Z' | 'X'));
    // An unmarked process is found only through a marked ancestor, such as the supervisor, so those die last.
    let has_unmarked = alive().any(|member| !member.is_marked);
    for Member { stat, is_marked } in &members {
        let signal = if *is_marked && has_unmarked { Signal::SIGSTOP } else { Signal::SIGKILL };
        // It may have exited meanwhile.
        let _ = kill(Pid::from_raw(stat.pid), signal);
    }
    Ok(alive().count())
}

/// The marked processes, their descendants, and those of `shim`. Parents precede their children.
pub(super) fn members(spec: &ShimSpec, shim: Option<ShimProcess>) -> io::Result<Vec<Member>> {
    find_members(spec, shim, marked_outside(spec).as_ref())
}

/// The marked processes, if this process is in a user namespace that hides their marks. Without the server outside it,
/// the shim's descendants are still found.
pub fn marked_outside(spec: &ShimSpec) -> Option<HashSet<i32>> {
    let (id, generation) = mark(spec);
    let client = ForkClient::outside().filter(|_| spec.container.is_none())?;
    list_outside(client, id, generation).ok()
}

fn mark(spec: &ShimSpec) -> (&str, &str) {
    (&spec.sandbox.sandbox_id, spec.envs.get(GENERATION_VARIABLE).map_or("", String::as_str))
}

/// The marked processes, their descendants, and those of `shim`. `listed` is a result of [`marked_outside`].
#[expect(clippy::implicit_hasher, reason = "the set comes from this module")]
pub fn find_members(
    spec: &ShimSpec,
    shim: Option<ShimProcess>,
    listed: Option<&HashSet<i32>>,
) -> io::Result<Vec<Member>> {
    let mut children: HashMap<i32, Vec<Member>> = HashMap::new();
    let mut pids = HashSet::new();
    let (id, generation) = mark(spec);
    for process in all_processes().map_err(io::Error::other)?.flatten() {
        if let Ok(stat) = process.stat() {
            pids.insert(stat.pid);
            let marked = listed.map_or_else(
                || is_marked(&process, id.as_ref(), generation.as_ref()),
                |pids| pids.contains(&stat.pid),
            );
            children.entry(stat.ppid).or_default().push(Member { stat, is_marked: marked });
        }
    }
    // Each entry is a parent, and whether all of its children belong to the sandbox.
    let mut parents: Vec<_> =
        children.keys().filter(|pid| !pids.contains(pid)).map(|pid| (*pid, false)).collect();
    let mut members = Vec::new();
    while let Some((parent, inherited)) = parents.pop() {
        for child in children.remove(&parent).unwrap_or_default() {
            let stat = &child.stat;
            let is_shim = shim.is_some_and(|shim| (stat.pid, stat.starttime) == (shim.pid, shim.start_ticks));
            let is_member = !is_shim && (inherited || child.is_marked);
            parents.push((stat.pid, is_member || is_shim));
            if is_member {
                members.push(child);
            }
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

/// The helper of [`list_outside`].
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
