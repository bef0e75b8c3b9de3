//! Signals to a command and its descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use fork::{ProcessGroupId, ProcessId, Signal};
use nix::sys::prctl;
use nix::unistd::{setfsgid, setfsuid};

use crate::config::Config;

/// Where monitors can lose orphans, a command gets its id in this variable, and its descendants inherit it.
pub(crate) const MARKER: &str = "SANDKEEPER_PROCESS_ID";
/// The highest signal number of Linux.
const MAX_SIGNAL: i32 = 64;
/// How often a kill scans for new descendants. Its caller repeats it until none is left.
const MAX_STOP_ROUNDS: usize = 8;

/// Whether commands need [`MARKER`]. gVisor gives all orphans to process 1, and so does the restore of a saved container.
pub(crate) fn needs_marker(config: &Config) -> bool {
    config.saveable || prctl::get_child_subreaper().is_err()
}

/// Returns the signal with this number, including real-time signals.
pub(crate) fn signal(number: i32) -> Option<Signal> {
    Signal::new(number).filter(|_| number <= MAX_SIGNAL)
}

/// Sends a signal to a process, which may have exited.
pub(crate) fn signal_process(pid: i32, signal: Signal) {
    if let Some(pid) = ProcessId::new(pid) {
        let _ = fork::signal_process(pid, signal);
    }
}

/// Sends a signal to a process group, which may be empty.
pub(crate) fn signal_group(leader: i32, signal: Signal) {
    if let Some(group) = ProcessGroupId::new(leader) {
        let _ = fork::signal_process_group(group, signal);
    }
}

/// The process of a command, and the session and process group in which it was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) pid: i32,
    pub(crate) group: i32,
    pub(crate) session: i32,
}

impl Origin {
    /// `group`: that of a command which leads none. Its monitor then leads its session.
    pub(crate) fn new(pid: i32, group: Option<i32>, monitor: i32) -> Self {
        Self { pid, group: group.unwrap_or(pid), session: if group.is_some() { monitor } else { pid } }
    }

    /// The group in which the command was started, and the one that it may have created since, as `setsid` does.
    pub(crate) fn groups(self) -> impl Iterator<Item = i32> {
        [self.group].into_iter().chain((self.pid != self.group).then_some(self.pid))
    }

    /// Sends a signal to the command's process groups.
    pub(crate) fn signal(self, signal: Signal) {
        self.groups().for_each(|group| signal_group(group, signal));
    }
}

/// A command and its descendants.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tree {
    /// The value of the command's [`MARKER`], if it has one.
    pub(crate) marker: Option<u64>,
    /// The command's monitor. It adopts orphans, so they remain its descendants. `None` if it has died.
    pub(crate) monitor: Option<i32>,
    /// Its sessions identify orphans that the monitor could not adopt. `None` if its ids may have been reused.
    pub(crate) origin: Option<Origin>,
}

impl Tree {
    /// Sends a signal to every member once.
    pub(crate) fn signal(self, signal: Signal) {
        if signal == Signal::KILL {
            return self.kill();
        }
        let members = self.members();
        if let Some(origin) = self.origin.filter(|_| members.is_empty()) {
            // There may be no /proc.
            origin.signal(signal);
        }
        for pid in members {
            signal_process(pid, signal);
        }
    }

    /// Stops all members before it kills any. Otherwise a fork bomb would refill each free slot.
    fn kill(self) {
        let signal_groups = |signal| self.origin.into_iter().for_each(|origin| origin.signal(signal));
        signal_groups(Signal::STOP);
        let mut stopped = BTreeSet::new();
        for _ in 0..MAX_STOP_ROUNDS {
            let before = stopped.len();
            for pid in self.members() {
                if stopped.insert(pid) {
                    signal_process(pid, Signal::STOP);
                }
            }
            if stopped.len() == before {
                break;
            }
        }
        signal_groups(Signal::KILL);
        for pid in stopped {
            signal_process(pid, Signal::KILL);
        }
    }

    /// The process ids of the members, without the monitor.
    pub(crate) fn members(self) -> BTreeSet<i32> {
        let mut children = BTreeMap::<i32, Vec<i32>>::new();
        let mut found = Vec::new();
        let marker = self.marker.map(|id| format!("{MARKER}={id}"));
        for Process { pid, parent, session } in processes() {
            children.entry(parent).or_default().push(pid);
            let is_marked = || parent == 1 && marker.as_ref().is_some_and(|marker| has_variable(pid, marker));
            let is_in_session = Some(pid) != self.monitor
                && self.origin.is_some_and(|origin| [origin.session, origin.pid].contains(&session));
            if Some(parent) == self.monitor || is_in_session || is_marked() {
                found.push(pid);
            }
        }
        let mut members = BTreeSet::new();
        while let Some(pid) = found.pop() {
            members.insert(pid);
            found.extend(children.remove(&pid).unwrap_or_default());
        }
        members
    }
}

fn has_variable(pid: i32, variable: &str) -> bool {
    let path = format!("/proc/{pid}/environ");
    let environment = fs::read(&path).or_else(|_| read_as_owner(&path)).unwrap_or_default();
    environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes())
}

/// Without CAP_SYS_PTRACE, even root cannot read the environment of another user's process.
fn read_as_owner(path: &str) -> std::io::Result<Vec<u8>> {
    let owner = fs::metadata(path)?;
    let gid = setfsgid(owner.gid().into());
    let uid = setfsuid(owner.uid().into());
    let content = fs::read(path);
    setfsuid(uid);
    setfsgid(gid);
    content
}

struct Process {
    pid: i32,
    parent: i32,
    session: i32,
}

fn processes() -> impl Iterator<Item = Process> {
    // The /proc of another PID namespace would name the wrong processes.
    let own = std::process::id().to_string();
    let is_ours = fs::read_link("/proc/self").is_ok_and(|link| link == Path::new(&own));
    let entries = fs::read_dir("/proc").ok().filter(|_| is_ours).into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let (parent, session) = parse_stat(&fs::read(entry.path().join("stat")).ok()?)?;
        Some(Process { pid, parent, session })
    })
}

/// Returns the parent and the session from `PID (NAME) STATE PARENT GROUP SESSION …`. A name can contain any byte.
fn parse_stat(stat: &[u8]) -> Option<(i32, i32)> {
    let rest = stat.rsplit(|byte| *byte == b')').next()?;
    let mut fields = str::from_utf8(rest).ok()?.split_ascii_whitespace();
    Some((fields.nth(1)?.parse().ok()?, fields.nth(1)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_whatever_the_process_name() {
        assert_eq!(parse_stat(b"9 (a) S 1 1 1 \xff) R 7 8 6 0 -1"), Some((7, 6)));
    }
}
