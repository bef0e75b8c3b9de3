//! The sandbox's control group.

use std::fmt::Display;
use std::time::Duration;
use std::{fs, io};

use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};

use super::root;
use crate::context::Context;

const GROUP: &str = "/sys/fs/cgroup/sandbox";
/// The child group with the sandbox's processes. Only a group without processes can pass its controllers on, which
/// container engines need. With this name, systemd still manages the whole group.
const LEAF: &str = "init.scope";
/// The memory that the sandbox leaves to process 1 and the drivers, in KiB.
const RESERVED_KIB: u64 = 12 << 10;
/// How many milliseconds a freeze waits. A process that is in the kernel for longer stops before it leaves it.
const FREEZE_WAIT_MILLIS: usize = 500;

pub(super) fn create() -> io::Result<()> {
    // With this option, the sandbox cannot change its own limits.
    root::mount("cgroup2", "cgroup", "/sys/fs/cgroup", MsFlags::empty(), "nsdelegate")?;
    fs::create_dir(GROUP).cannot("create the sandbox's control group")?;
    write("../cgroup.subtree_control", "+memory +pids")?;
    // Only containers inside the sandbox use these, so the kernel may lack them.
    let _ = write("../cgroup.subtree_control", "+cpu +cpuset +io");
    let available = number("/proc/meminfo", "MemAvailable:").ok_or(io::ErrorKind::InvalidData);
    write("memory.max", available.cannot("read /proc/meminfo")?.saturating_sub(RESERVED_KIB) << 10)
}

/// The sandbox's memory limit in bytes.
pub(super) fn memory_limit() -> io::Result<u64> {
    number(&format!("{GROUP}/memory.max"), "").ok_or(io::ErrorKind::InvalidData).cannot("read memory.max")
}

/// Moves the calling process into the group, which becomes the root of its cgroup namespace.
pub(super) fn enter(processes: Option<u64>) -> io::Result<()> {
    processes.map_or(Ok(()), |limit| write("pids.max", limit))?;
    write("cgroup.procs", 0)?;
    unshare(CloneFlags::CLONE_NEWCGROUP).cannot("create a cgroup namespace")?;
    fs::create_dir(format!("{GROUP}/{LEAF}")).cannot(format_args!("create the control group {LEAF}"))?;
    write(&format!("{LEAF}/cgroup.procs"), 0)
}

pub(super) async fn freeze() -> io::Result<()> {
    write("cgroup.freeze", 1)?;
    for _ in 0..FREEZE_WAIT_MILLIS {
        if number(&format!("{GROUP}/cgroup.events"), "frozen") == Some(1) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

pub(super) fn thaw() -> io::Result<()> {
    write("cgroup.freeze", 0)
}

/// Whether the kernel has killed any process for lack of memory.
pub(super) fn ran_out_of_memory() -> bool {
    number(&format!("{GROUP}/memory.events"), "oom_kill ").is_some_and(|count| count > 0)
}

fn write(name: &str, value: impl Display) -> io::Result<()> {
    fs::write(format!("{GROUP}/{name}"), value.to_string()).cannot(format_args!("set {name} to {value}"))
}

fn number(path: &str, key: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}
