//! The processes of this machine that belong to a `dev` cluster, as `ps` would show them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_agent::shim::{GUARD, ID_VARIABLE, SERVER, SHIM};

/// A process, as /proc shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its id.
    pub pid: i32,
    /// The name that it has set, or else its program's name.
    pub name: String,
    /// Its command line, starting with the program.
    pub command: Vec<String>,
    /// The sandbox that it belongs to, according to its environment.
    pub sandbox_id: Option<String>,
}

impl Process {
    /// Formats the process as one line.
    pub fn line(&self) -> String {
        format!("{} {}", self.pid, self.command.join(" "))
    }

    /// Whether it is a shim or a guard, not a workload. These are forks of one process, with the same arguments but
    /// their own names.
    pub fn is_shim(&self) -> bool {
        self.command.get(1).is_some_and(|argument| argument == SERVER)
            && [SHIM, GUARD].contains(&self.name.as_str())
    }

    /// Whether it is a shim of all sandboxes, which outlives its agent for a moment.
    pub fn waits_for_agent(&self) -> bool {
        ["shim-tasks", "shim-jobs", "shim-egress", "shim-dns", SERVER].contains(&self.name.as_str())
    }

    /// Whether it is a node, agent, gateway, shim or pasta of this directory. A process that only reads a file there is not.
    fn works_in(&self, dir: &Path) -> bool {
        let works = |argument: &String| {
            ["server", "agent", "gateway"].contains(&argument.as_str()) || argument.starts_with(SHIM)
        };
        let is_pasta = self.command.first().is_some_and(|name| name.ends_with("/pasta"));
        (is_pasta || self.command.get(1).is_some_and(works))
            && self.command.iter().any(|argument| Path::new(argument).starts_with(dir))
    }
}

/// All readable processes, except those that exit during the scan, and zombies, whose command line is empty.
fn all() -> Vec<Process> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let pids = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter_map(process).collect()
}

fn process(pid: i32) -> Option<Process> {
    let command = strings(&fs::read(format!("/proc/{pid}/cmdline")).ok()?);
    if command.is_empty() {
        return None;
    }
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim_end().to_owned();
    // Another user's environment cannot be read; such a process is not one of ours.
    let environment = strings(&fs::read(format!("/proc/{pid}/environ")).unwrap_or_default());
    let value = |variable: &String| variable.strip_prefix(ID_VARIABLE)?.strip_prefix('=').map(str::to_owned);
    Some(Process { pid, name, command, sandbox_id: environment.iter().find_map(value) })
}

fn strings(bytes: &[u8]) -> Vec<String> {
    let parts = bytes.split(|byte| *byte == 0).filter(|part| !part.is_empty());
    parts.map(|part| String::from_utf8_lossy(part).into_owned()).collect()
}

/// The workload of a sandbox: its processes without its shim.
pub fn of_sandbox(sandbox_id: &str) -> Vec<Process> {
    let is_its = |process: &Process| process.sandbox_id.as_deref() == Some(sandbox_id) && !process.is_shim();
    all().into_iter().filter(is_its).collect()
}

/// The nodes, agents and shims of the cluster in this directory, and the remaining processes of these sandboxes.
pub fn of_cluster(root: &Path, sandbox_ids: &BTreeSet<String>) -> Vec<Process> {
    let own = i32::try_from(std::process::id()).unwrap_or_default();
    let is_its = |process: &Process| {
        let of_sandbox = process.sandbox_id.as_ref().is_some_and(|id| sandbox_ids.contains(id));
        process.pid != own && (process.works_in(root) || of_sandbox)
    };
    all().into_iter().filter(is_its).collect()
}

/// The ids of the sandboxes that still have a record in the agents' directories.
pub fn recorded_sandboxes(agent_dirs: impl IntoIterator<Item = impl AsRef<Path>>) -> BTreeSet<String> {
    let dirs = agent_dirs.into_iter().map(|dir| dir.as_ref().join("sandboxes"));
    let entries = dirs.filter_map(|dir| fs::read_dir(dir).ok()).flat_map(Iterator::flatten);
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Signals each process, and ignores those that have exited.
pub fn signal(processes: &[Process], signal: Signal) {
    for process in processes {
        let _ = kill(Pid::from_raw(process.pid), signal);
    }
}

/// Whether a process with this id exists and is not a zombie.
pub fn is_alive(pid: i32) -> bool {
    process(pid).is_some()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use test_wait::blocking::eventually;

    use super::*;

    #[test]
    fn sandbox_processes_are_identified_by_environment() {
        let id = format!("test-{}", std::process::id());
        let mut child =
            Command::new("sleep").arg("600").env(ID_VARIABLE, &id).stdin(Stdio::null()).spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        // Until it executes `sleep`, the child is a copy of this process.
        eventually("the child executes sleep", || {
            of_sandbox(&id).first().is_some_and(|process| process.command == ["sleep", "600"])
        });
        let found = of_sandbox(&id);
        assert_eq!((found.len(), found[0].pid), (1, pid));
        assert!(
            of_cluster(Path::new("/nowhere"), &BTreeSet::from([id.clone()])).iter().any(|one| one.pid == pid)
        );
        assert!(is_alive(pid));
        signal(&found, Signal::SIGKILL);
        child.wait().unwrap();
        assert!(of_sandbox(&id).is_empty() && !is_alive(pid));
    }

    #[test]
    fn cluster_processes_are_identified_by_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(of_cluster(dir.path(), &BTreeSet::new()).is_empty());
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let tail = |arguments: &[&str]| {
            let mut tail = Command::new("tail");
            tail.args(arguments).arg("-f").arg(&file).stdout(Stdio::null()).stderr(Stdio::null());
            tail.spawn().unwrap()
        };
        // One process only reads a log. The other has a node's command line.
        let mut user = tail(&[]);
        let mut node = tail(&["server"]);
        let found = || -> Vec<u32> {
            let found = of_cluster(dir.path(), &BTreeSet::new());
            found.iter().map(|process| process.pid.cast_unsigned()).collect()
        };
        eventually("the node is found", || !found().is_empty());
        assert_eq!(found(), [node.id()]);
        for child in [&mut user, &mut node] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert!(found().is_empty());
    }

    #[test]
    fn recorded_sandboxes_are_read_from_agent_directories() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("agent-1/sandboxes/abc")).unwrap();
        let found = recorded_sandboxes([dir.path().join("agent-1"), dir.path().join("agent-2")]);
        assert_eq!(found, BTreeSet::from(["abc".to_owned()]));
    }
}
