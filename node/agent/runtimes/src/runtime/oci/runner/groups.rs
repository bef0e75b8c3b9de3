//! The control groups of runs. They are nested in those of the job's sandbox, and so are removed with it. Everything here
//! blocks.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use sandkeeper_agent_shim::cgroup::{Group, MEMORY_AND_SWAP, SWAP};
use sandkeeper_agent_shim::runner::protocol::Limits;

use crate::runtime::stats::Groups;

/// The control files of both versions, in the order of writing.
const SETTINGS: [(&str, Setting); 6] = [
    ("pids.max", |limits| limits.processes),
    ("memory.max", |limits| limits.memory),
    (SWAP, |_| 0),
    ("memory.limit_in_bytes", |limits| limits.memory),
    (MEMORY_AND_SWAP, |limits| limits.memory),
    ("memory.swappiness", |_| 0),
];

type Setting = fn(&Limits) -> u64;

/// The groups of a sandbox. There may be none.
pub(super) struct Parents {
    /// Those that limit or measure each run, with their control files.
    nesting: Vec<(PathBuf, Vec<(&'static str, Setting)>)>,
    /// The others, which runs join directly.
    shared: Vec<Group>,
    runs: AtomicU64,
}

impl Parents {
    pub(super) fn prepare(mut groups: Vec<Group>) -> io::Result<Self> {
        // Controllers that are mounted together have the same group.
        groups.sort_by(|a, b| a.path.cmp(&b.path));
        groups.dedup_by(|a, b| a.path == b.path);
        let mut parents = Self { nesting: Vec::new(), shared: Vec::new(), runs: AtomicU64::new(0) };
        for group in groups {
            group.allow_children()?;
            let has = |file: &str| group.path.join(file).exists();
            let settings: Vec<_> = SETTINGS.into_iter().filter(|(file, _)| has(file)).collect();
            if !settings.is_empty() || has("cpuacct.usage") {
                parents.nesting.push((group.path, settings));
            } else {
                parents.shared.push(group);
            }
        }
        Ok(parents)
    }

    pub(super) fn counters(&self) -> Groups {
        Groups(self.nesting.iter().map(|(path, _)| path.clone()).collect())
    }

    pub(super) fn create(&self, limits: &Limits) -> io::Result<RunGroups> {
        let name = format!("run-{}", self.runs.fetch_add(1, Ordering::Relaxed));
        let members = self.shared.iter().map(Group::open_members).collect::<io::Result<_>>()?;
        let mut created = RunGroups { members, counters: Groups::default() };
        for (parent, settings) in &self.nesting {
            let settings =
                settings.iter().map(|(file, value)| ((*file).to_owned(), value(limits).to_string()));
            let group = Group { path: parent.join(&name), settings: settings.collect() };
            group.make()?;
            created.members.push(group.open_members()?);
            created.counters.0.push(group.path);
        }
        Ok(created)
    }
}

/// The groups of one run.
pub(super) struct RunGroups {
    pub(super) members: Vec<File>,
    pub(super) counters: Groups,
}

impl Drop for RunGroups {
    fn drop(&mut self) {
        for path in &self.counters.0 {
            let _ = fs::remove_dir(path);
        }
    }
}
