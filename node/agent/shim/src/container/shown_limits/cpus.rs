//! The CPU affinity of a container, and the files that list its CPUs.

use std::{fs, io};

use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use serde::Deserialize;

/// Where a relay finds the [`list`] of its container's CPUs.
pub(super) const RELAY_CPUS_FILE: &str = "/dev/.sandkeeper.cpus";

/// Formats a list such as `1,4,5`.
pub(super) fn list(cpus: &[usize]) -> String {
    cpus.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
}

/// Restricts a thread and its future children to a [`list`] of CPUs. 0 is the calling thread.
pub(super) fn pin(pid: i32, list: &str) -> io::Result<()> {
    let mut cpus = CpuSet::new();
    for cpu in list.trim().split(',') {
        cpus.set(cpu.parse::<usize>().map_err(io::Error::other)?)?;
    }
    Ok(sched_setaffinity(Pid::from_raw(pid), &cpus)?)
}

/// The OCI hook. It reads the container's state from standard input.
pub(crate) fn pin_first_process(list: &str) -> io::Result<()> {
    #[derive(Deserialize)]
    struct State {
        pid: i32,
    }
    pin(serde_json::from_reader::<_, State>(io::stdin())?.pid, list)
}

/// Pins the calling relay, if its container shows a CPU limit.
pub(crate) fn pin_relay() {
    // Commands must still run if those CPUs have gone offline.
    let _ = fs::read_to_string(RELAY_CPUS_FILE).and_then(|list| pin(0, &list));
}

/// The host's `/proc/cpuinfo` without the paragraphs of other CPUs.
pub(super) fn info(host: &str, cpus: &[usize]) -> String {
    let number = |line: &str| line.strip_prefix("processor")?.split_once(':')?.1.trim().parse::<usize>().ok();
    host.split_inclusive("\n\n")
        .filter(|paragraph| paragraph.lines().find_map(number).is_none_or(|cpu| cpus.contains(&cpu)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpuinfo_keeps_the_chosen_cpus_and_the_common_paragraph() {
        let host = "processor\t: 1\nflags\t: a\n\nprocessor\t: 11\nflags\t: b\n\nHardware\t: c\n";
        assert_eq!(info(host, &[11]), "processor\t: 11\nflags\t: b\n\nHardware\t: c\n");
        assert_eq!(info(host, &[1, 11]), host);
    }
}
