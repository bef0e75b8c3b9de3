//! Reads the counters of a sandbox's control groups, in version 1 or 2.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::{MountInfo, Process};
use procfs::{ProcError, ProcessCGroup};
use sandkeeper_agent_shim::cgroup::OOM_COUNTERS;

use super::Sample;

/// The highest memory use, in version 2 and in version 1.
const PEAK_FILES: [&str; 2] = ["memory.peak", "memory.max_usage_in_bytes"];
/// Fewer major page faults than this mean that the lack of page cache has cost little time.
const THRASHING_FAULTS: u64 = 200;

/// The directories of a sandbox's own groups: one in version 2, and one for each hierarchy in version 1.
#[derive(Clone, Default)]
pub(in crate::runtime) struct Groups(pub(in crate::runtime) Vec<PathBuf>);

/// A limit on processes that a lower one has replaced.
pub(super) struct TaskLimit {
    pub(super) control_file: PathBuf,
    pub(super) max_tasks: u64,
}

impl Groups {
    /// Finds the groups through a process of the sandbox. A group that the sandbox shares with others is left out.
    pub(super) fn find(pid: i32, sandbox_id: &str) -> io::Result<Self> {
        let memberships = match Process::new(pid).map_err(io::Error::other)?.cgroups() {
            Ok(memberships) => memberships.0,
            // The kernel has no control groups.
            Err(ProcError::NotFound(_)) => Vec::new(),
            Err(error) => return Err(io::Error::other(error)),
        };
        let mounts = sandkeeper_agent_shim::cgroup::mounts()?;
        let directory = |group: &ProcessCGroup| {
            let own = own_group(&group.pathname, sandbox_id)?;
            let mut serving = mounts.iter().filter(|mount| serves(mount, group));
            serving.find_map(|mount| Some(mount.mount_point.join(own.strip_prefix(&mount.root).ok()?)))
        };
        Ok(Self(memberships.iter().filter_map(directory).collect()))
    }

    /// The first group for which `read` has a result. Reading from it alone needs fewer system calls.
    pub(super) fn first_with<T>(&self, read: impl Fn(&Self) -> Option<T>) -> Option<Self> {
        self.0.iter().map(|group| Self(vec![group.clone()])).find(|group| read(group).is_some())
    }

    pub(in crate::runtime) fn cpu_time(&self) -> Option<Duration> {
        let v1_cpu = self.number("cpuacct.usage").map(Duration::from_nanos);
        v1_cpu.or_else(|| self.field("cpu.stat", "usage_usec").map(Duration::from_micros))
    }

    /// The memory in use, without reclaimable page cache.
    pub(super) fn memory_bytes(&self) -> Option<u64> {
        let cache = self
            .field("memory.stat", "total_inactive_file")
            .or_else(|| self.field("memory.stat", "inactive_file"));
        self.charged_bytes().map(|usage| usage.saturating_sub(cache.unwrap_or(0)))
    }

    pub(super) fn sample(&self) -> Sample {
        Sample {
            cpu_time: self.cpu_time(),
            memory_bytes: self.memory_bytes(),
            peak_memory_bytes: self.peak_memory_bytes(),
            tasks: self.number("pids.current"),
            oom_kills: self.oom_kills(),
        }
    }

    pub(in crate::runtime) fn peak_memory_bytes(&self) -> Option<u64> {
        PEAK_FILES.iter().find_map(|file| self.number(file))
    }

    pub(in crate::runtime) fn oom_kills(&self) -> Option<u64> {
        OOM_COUNTERS.iter().find_map(|file| self.field(file, "oom_kill"))
    }

    /// Whether the memory in use has ever been at the limit.
    pub(in crate::runtime) fn has_reached_memory_limit(&self) -> bool {
        if let Some(times) = self.field("memory.events", "max") {
            return times > 0;
        }
        // Version 1 does not count every failure. The charge that fails may be that of a huge page.
        self.peak_memory_bytes().map(|peak| peak + (2 << 20)) >= self.number("memory.limit_in_bytes")
    }

    /// Whether the processes fill `limit` with hardly any page cache left. The kernel then keeps evicting their code, and
    /// may take many seconds to kill one.
    pub(in crate::runtime) fn is_thrashing(&self, limit: u64) -> bool {
        if !self.has_reached_memory_limit() {
            return false;
        }
        let cache: u64 =
            ["active_file", "inactive_file"].iter().filter_map(|key| self.field("memory.stat", key)).sum();
        let least_cache = (limit / 4).min(16 << 20);
        self.charged_bytes().is_some_and(|bytes| bytes + least_cache > limit + cache)
            && self.field("memory.stat", "pgmajfault") > Some(THRASHING_FAULTS)
    }

    /// Allows at most `more` further processes. Returns the previous limit.
    pub(super) fn limit_tasks(&self, more: u64) -> Option<TaskLimit> {
        let path = self.0.iter().map(|group| group.join("pids.max")).find(|path| path.exists())?;
        let before = self.number("pids.max")?;
        fs::write(&path, before.min(self.number("pids.current")? + more).to_string()).ok()?;
        Some(TaskLimit { control_file: path, max_tasks: before })
    }

    /// The memory in use, including page cache.
    pub(super) fn charged_bytes(&self) -> Option<u64> {
        self.number("memory.current").or_else(|| self.number("memory.usage_in_bytes"))
    }

    /// Resets the peak to the current use, and returns the file that reports it. Version 2 supports this since Linux 6.12,
    /// and only for reads from that open file.
    pub(super) fn reset_peak(&self) -> Option<File> {
        let mut paths = self.0.iter().flat_map(|group| PEAK_FILES.map(|name| group.join(name)));
        let mut file = paths.find_map(|path| File::options().read(true).write(true).open(path).ok())?;
        file.write_all(b"0").ok().map(|()| file)
    }

    /// The content of a file in each group that has it.
    fn read(&self, file: &str) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(move |group| fs::read_to_string(group.join(file)).ok())
    }

    fn number(&self, file: &str) -> Option<u64> {
        self.read(file).find_map(|text| text.trim().parse().ok())
    }

    /// A value from a file whose lines are `KEY VALUE`.
    fn field(&self, file: &str, key: &str) -> Option<u64> {
        let value = |line: &str| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok();
        self.read(file).find_map(|text| text.lines().find_map(value))
    }
}

/// The outermost group on `path` that is named after the sandbox. Its processes may be in groups below that one.
fn own_group<'a>(path: &'a str, sandbox_id: &str) -> Option<&'a Path> {
    let is_own = |group: &&Path| group.file_name().is_some_and(|name| name == sandbox_id);
    Path::new(path).ancestors().filter(is_own).last()
}

fn serves(mount: &MountInfo, group: &ProcessCGroup) -> bool {
    if group.hierarchy == 0 {
        return mount.fs_type == "cgroup2";
    }
    mount.fs_type == "cgroup" && group.controllers.iter().any(|name| mount.super_options.contains_key(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_of(files: &[(&str, &str)]) -> Sample {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        Groups(vec![dir.path().join("missing"), dir.path().to_owned()]).sample()
    }

    #[test]
    fn both_versions_give_the_same_sample() {
        let expected = Sample {
            cpu_time: Some(Duration::from_millis(2)),
            memory_bytes: Some(700),
            peak_memory_bytes: Some(2_000),
            tasks: Some(3),
            oom_kills: Some(4),
        };
        let first = [
            ("cpuacct.usage", "2000000\n"),
            ("memory.usage_in_bytes", "1000\n"),
            ("memory.stat", "inactive_file 1\ntotal_inactive_file 300\n"),
            ("memory.max_usage_in_bytes", "2000\n"),
            ("pids.current", "3\n"),
            ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 4\n"),
        ];
        let second = [
            ("cpu.stat", "usage_usec 2000\nuser_usec 1500\n"),
            ("memory.current", "1000\n"),
            ("memory.stat", "anon 1\ninactive_file 300\n"),
            ("memory.peak", "2000\n"),
            ("pids.current", "3\n"),
            ("memory.events", "oom 9\noom_kill 4\n"),
        ];
        assert_eq!(sample_of(&first), expected);
        assert_eq!(sample_of(&second), expected);
        assert_eq!(sample_of(&[]), Sample::default());
    }

    #[test]
    fn only_the_group_of_the_sandbox_counts() {
        assert_eq!(own_group("/sandkeeper/a0/id/inner/id", "id"), Some(Path::new("/sandkeeper/a0/id")));
        assert_eq!(own_group("/user.slice/session-1.scope", "id"), None);
    }
}
