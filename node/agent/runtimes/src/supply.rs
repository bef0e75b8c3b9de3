//! How much memory, disk space and inodes the host has left for sandboxes. The cost does not depend on their number.

use std::fs;
use std::path::Path;
use std::time::Duration;

use sandkeeper_volumes::disk_space::Space;

/// The state of one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supply {
    pub total: u64,
    /// Includes what the kernel can reclaim.
    pub available: u64,
}

impl Supply {
    pub(crate) fn bytes(space: Space) -> Self {
        Self { total: space.total, available: space.free }
    }

    pub(crate) fn inodes(space: Space) -> Self {
        Self { total: space.inodes, available: space.free_inodes }
    }
}

/// The memory of the host, and of each control group with a limit from `group` upwards. Usable swap counts as available.
pub(crate) fn memory(group: Option<&Path>) -> Vec<Supply> {
    memory_given(&read(Path::new("/proc"), "meminfo"), group, true)
}

/// Like [`memory`], but without swap, which sandboxes with a limit cannot use.
pub(crate) fn physical_memory(group: Option<&Path>) -> Vec<Supply> {
    memory_given(&read(Path::new("/proc"), "meminfo"), group, false)
}

fn memory_given(meminfo: &str, group: Option<&Path>, counts_swap: bool) -> Vec<Supply> {
    let [Some(host), Some(available), Some(swap)] =
        ["MemTotal:", "MemAvailable:", "SwapFree:"].map(|key| Some(field(meminfo, key)? << 10))
    else {
        return Vec::new();
    };
    let swap = if counts_swap { swap } else { 0 };
    let of_group = |group: &Path| {
        let total = number(group, &["memory.max", "memory.limit_in_bytes"]).filter(|limit| *limit < host)?;
        let left = |limit, used| Some(number(group, &[limit])?.saturating_sub(number(group, &[used])?));
        let mut available = total.saturating_sub(memory_held(group)?);
        if swap > 0 {
            // Version 1 limits the sum of memory and swap.
            let v1 = left("memory.memsw.limit_in_bytes", "memory.memsw.usage_in_bytes")
                .zip(left("memory.limit_in_bytes", "memory.usage_in_bytes"))
                .map(|(both, memory)| both.saturating_sub(memory));
            available += left("memory.swap.max", "memory.swap.current").or(v1).unwrap_or(swap).min(swap);
        }
        Some(Supply { total, available })
    };
    let groups = group.into_iter().flat_map(Path::ancestors).filter_map(of_group);
    groups.chain([Supply { total: host, available: available + swap }]).collect()
}

/// The memory of a control group that the kernel cannot drop: that of processes and of files in a tmpfs.
pub(crate) fn memory_held(group: &Path) -> Option<u64> {
    let stat = read(group, "memory.stat");
    let sum = |keys: &[&str]| keys.iter().map(|key| field(&stat, key)).sum::<Option<u64>>();
    sum(&["total_rss", "total_shmem"]).or_else(|| {
        let caches = sum(&["active_file", "inactive_file", "slab_reclaimable"])?;
        Some(number(group, &["memory.current"])?.saturating_sub(caches))
    })
}

/// That memory, and what the group has in swap.
pub(crate) fn memory_and_swap(group: &Path) -> Option<u64> {
    let swap =
        number(group, &["memory.swap.current"]).or_else(|| field(&read(group, "memory.stat"), "total_swap"));
    Some(memory_held(group)? + swap.unwrap_or(0))
}

/// The kernel's own memory that counts against the limit of a version 1 group, but not in [`memory_held`]. That version
/// does not tell caches apart, so this is at most what the whole host cannot reclaim.
pub(crate) fn uncounted_kernel_memory(group: &Path) -> u64 {
    let Some(charged) = number(group, &["memory.kmem.usage_in_bytes"]) else { return 0 };
    let meminfo = read(Path::new("/proc"), "meminfo");
    let kinds = ["SUnreclaim:", "PageTables:", "KernelStack:", "Percpu:"];
    charged.min(kinds.iter().filter_map(|key| field(&meminfo, key)).sum::<u64>() << 10)
}

/// The CPU time of a control group's processes.
pub(crate) fn cpu_time(group: &Path) -> Option<Duration> {
    let v1 = number(group, &["cpuacct.usage"]).map(Duration::from_nanos);
    v1.or_else(|| field(&read(group, "cpu.stat"), "usage_usec").map(Duration::from_micros))
}

/// How many processes of this host the kernel has killed for lack of memory.
pub(crate) fn oom_kills() -> u64 {
    field(&read(Path::new("/proc"), "vmstat"), "oom_kill").unwrap_or(0)
}

/// How often a limit of this group, or of one below it, has invoked the OOM killer. Version 1 reports 0, but neither does
/// it count the kills in lower groups.
pub(crate) fn inner_ooms(group: &Path) -> u64 {
    field(&read(group, "memory.events"), "oom").unwrap_or(0)
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap_or_default()
}

/// The content of the first of `files` that has a number.
pub(crate) fn number(dir: &Path, files: &[&str]) -> Option<u64> {
    files.iter().find_map(|file| read(dir, file).trim().parse().ok())
}

fn field(text: &str, key: &str) -> Option<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_enclosing_limit_counts_in_both_versions_with_caches_and_swap_as_available() {
        let v1 = [
            ("memory.limit_in_bytes", "1000"),
            ("memory.usage_in_bytes", "990"),
            ("memory.stat", "total_rss_huge 1\ntotal_rss 500\ntotal_shmem 100\n"),
            ("memory.memsw.limit_in_bytes", "1050"),
            ("memory.memsw.usage_in_bytes", "1010"),
        ];
        let v2 = [
            ("memory.max", "1000"),
            ("memory.current", "990"),
            ("memory.stat", "inactive_file 200\nactive_file 100\nslab_reclaimable 90\n"),
            ("memory.swap.max", "50"),
            ("memory.swap.current", "20"),
        ];
        for files in [v1, v2] {
            let dir = tempfile::tempdir().unwrap();
            for (name, content) in files {
                fs::write(dir.path().join(name), content).unwrap();
            }
            let available = |swap: u64| {
                let meminfo = format!("MemTotal:  8 kB\nMemAvailable:  2 kB\nSwapFree:  {swap} kB\n");
                let all = memory_given(&meminfo, Some(&dir.path().join("agent")), true);
                all.iter().map(|supply| supply.available).collect::<Vec<_>>()
            };
            assert_eq!((available(0), available(1)), (vec![400, 2048], vec![430, 3072]));
        }
    }
}
