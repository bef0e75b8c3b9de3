//! A `/proc/meminfo` with a container's memory limit and current use.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use crate::{ShimProcess, ShimSpec, find_members};

/// How often the use is read from a control group.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often the use is read without control groups, which takes a scan of the host's processes.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The generated file.
pub(crate) struct Meminfo {
    file: File,
    /// The host's file, which supplies the keys and their order.
    host: String,
    limit: u64,
    spec: ShimSpec,
}

impl Meminfo {
    /// Fills `file` as for an empty container.
    pub(super) fn new(file: File, limit: u64, spec: ShimSpec) -> io::Result<Self> {
        let host = fs::read_to_string("/proc/meminfo")?;
        file.write_all_at(render(&host, limit, &Usage::default()).as_bytes(), 0)?;
        Ok(Self { file, host, limit, spec })
    }

    /// Updates the file until the shim exits. A separate thread keeps a hung disk from delaying the deadlines.
    pub(crate) fn keep_current(self) -> io::Result<()> {
        let update = move || {
            let mut written = String::new();
            let mut interval = INTERVAL;
            loop {
                std::thread::sleep(interval);
                let counted = self.spec.groups.iter().find_map(|group| Usage::from_group(&group.path));
                interval = if counted.is_some() { INTERVAL } else { SCAN_INTERVAL };
                let Some(usage) = counted.or_else(|| Usage::from_processes(&self.spec)) else { continue };
                let text = render(&self.host, self.limit, &usage);
                // A bind mount would not follow a rename.
                if text != written && self.file.write_all_at(text.as_bytes(), 0).is_ok() {
                    written = text;
                }
            }
        };
        std::thread::Builder::new().spawn(update).map(drop)
    }
}

#[derive(Default)]
struct Usage {
    /// The bytes in use, including page cache.
    charged: u64,
    /// The content of `memory.stat`.
    stat: String,
}

impl Usage {
    fn from_group(group: &Path) -> Option<Self> {
        let read = |name: &str| fs::read_to_string(group.join(name)).ok();
        let charged = read("memory.current").or_else(|| read("memory.usage_in_bytes"))?;
        Some(Self { charged: charged.trim().parse().ok()?, stat: read("memory.stat")? })
    }

    /// Sums up the private memory of the shim's descendants.
    fn from_processes(spec: &ShimSpec) -> Option<Self> {
        let shim = ShimProcess::find(std::process::id() as i32);
        let members = find_members(spec, shim, Some(&HashSet::new())).ok()?;
        let private = |pid: i32| field(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, "RssAnon:");
        let kib: u64 = members.iter().filter_map(|member| private(member.stat.pid)).sum();
        Some(Self { charged: kib << 10, stat: String::new() })
    }
}

/// The number that follows `key` at the start of a line.
fn field(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.split_whitespace().next() == Some(key))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// The layout does not depend on `usage`, so the result can overwrite an earlier one in place.
fn render(host: &str, limit: u64, usage: &Usage) -> String {
    let total = field(host, "MemTotal:").unwrap_or(u64::MAX).min(limit >> 10);
    // In version 1, only the keys that begin with `total_` include nested groups.
    let either = |v1: &str, v2: &str| {
        field(&usage.stat, &format!("total_{v1}")).or_else(|| field(&usage.stat, v2)).unwrap_or(0) >> 10
    };
    let stat = |key: &str| either(key, key);
    let charged = total.min(usage.charged >> 10);
    let reclaimable = stat("active_file") + stat("inactive_file") + stat("slab_reclaimable");
    let mut text = String::new();
    let width = total.to_string().len().max(8);
    for line in host.lines() {
        let key = line.split_whitespace().next().unwrap_or_default();
        let used = match key {
            "Cached:" => either("cache", "file"),
            "AnonPages:" => either("rss", "anon"),
            "Mapped:" => either("mapped_file", "file_mapped"),
            "Dirty:" => either("dirty", "file_dirty"),
            "Shmem:" => stat("shmem"),
            "Active:" => stat("active_anon") + stat("active_file"),
            "Inactive:" => stat("inactive_anon") + stat("inactive_file"),
            "Active(anon):" => stat("active_anon"),
            "Inactive(anon):" => stat("inactive_anon"),
            "Active(file):" => stat("active_file"),
            "Inactive(file):" => stat("inactive_file"),
            "Slab:" => stat("slab"),
            "SReclaimable:" => stat("slab_reclaimable"),
            _ => 0,
        };
        // The counters are not read at one instant, so a part may exceed the whole.
        let value = match key {
            "MemTotal:" | "CommitLimit:" => total,
            "MemFree:" => total - charged,
            "MemAvailable:" => total - charged.saturating_sub(reclaimable),
            "Hugepagesize:" | "VmallocTotal:" => field(line, key).unwrap_or(0),
            _ => used.min(charged),
        };
        let unit = if line.ends_with(" kB") { " kB" } else { "" };
        let _ = writeln!(text, "{key:<15} {value:>width$}{unit}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "MemTotal: 900000000 kB\nMemFree: 7 kB\nMemAvailable: 7 kB\nCached: 7 kB\nSwapTotal: 7 kB\n\
                        HugePages_Free: 7\nHugepagesize: 2048 kB\n";

    #[test]
    fn page_cache_is_available_and_shared_memory_is_not() {
        let expected = "MemTotal:            100 kB\nMemFree:              60 kB\nMemAvailable:         70 kB\n\
                        Cached:               30 kB\nSwapTotal:             0 kB\nHugePages_Free:        0\n\
                        Hugepagesize:       2048 kB\n";
        for (counter, stat) in [
            ("memory.current", "file_dirty 0\nfile 30720\nshmem 20480\nactive_file 10240\n"),
            ("memory.usage_in_bytes", "cache 0\nactive_file 0\ntotal_cache 30720\ntotal_active_file 10240\n"),
        ] {
            let group = tempfile::tempdir().unwrap();
            fs::write(group.path().join(counter), "40960\n").unwrap();
            fs::write(group.path().join("memory.stat"), stat).unwrap();
            assert_eq!(render(HOST, 100 << 10, &Usage::from_group(group.path()).unwrap()), expected);
        }
    }

    #[test]
    fn values_are_capped_and_the_length_is_constant() {
        let [empty, full] =
            [0, u64::MAX].map(|charged| render(HOST, u64::MAX, &Usage { charged, stat: String::new() }));
        assert_eq!([field(&empty, "MemFree:"), field(&full, "MemFree:")], [Some(900_000_000), Some(0)]);
        assert_eq!(empty.len(), full.len());
    }
}
