//! Delegates control groups to a container.
//!
//! ```text
//! ID/                     the limits; out of the container's reach
//! ID/nested/              the root of its cgroup namespace; repeats the limits for the programs that read them
//! ID/nested/init.scope/   version 2 only: its own processes, beside the groups that it creates
//! ```

use std::fs;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::chown;
use std::path::Path;

use sandkeeper_ioctls::devices::{self, Rule};

use crate::cgroup::Group;
use crate::cgroup::tree::ignore_missing;
use crate::container_spec::Nesting;

/// The files that the owner of a group may write, in either version.
const DELEGATED: [&str; 5] =
    ["cgroup.procs", "cgroup.threads", "cgroup.subtree_control", "cgroup.clone_children", "tasks"];
/// The most groups that a container may have. Version 1 has no such limit.
const MAX_GROUPS: &str = "1000";
/// systemd takes the parent of a group with this name for the root.
pub const LEAF: &str = "init.scope";
const SUBTREE: &str = "cgroup.subtree_control";

/// Creates a group, and gives it to the host id `owner`.
pub(crate) fn delegate(group: &Group, owner: u32) -> io::Result<()> {
    fs::create_dir_all(&group.path)?;
    if let Some(parent) = group.path.parent().filter(|parent| parent.join(SUBTREE).exists()) {
        fs::write(parent.join("cgroup.max.descendants"), MAX_GROUPS)?;
        enable_controllers(parent)?;
        give(&leaf_of(group), owner)?;
    } else if group.path.join("cpuset.cpus").exists() {
        inherit(&group.path, "cpuset.cpus")?;
        inherit(&group.path, "cpuset.mems")?;
    }
    give(group, owner)
}

/// Limits a container to `allowed` and the devices for nesting, whatever nodes its image and volumes have. Returns false if
/// this host cannot: it needs root, and version 2 at least beside version 1.
pub(crate) fn restrict_devices(groups: &[Group], mut allowed: Vec<Rule>) -> bool {
    allowed.extend(Nesting::DEVICES.map(|(_, minor)| Rule::new(Nesting::DEVICE_MAJOR, Some(minor))));
    let parent =
        groups.iter().filter_map(|group| group.path.parent()).find(|path| path.join(SUBTREE).exists());
    let parent = parent.and_then(|path| fs::File::open(path).ok());
    parent.is_some_and(|parent| devices::restrict(parent.as_fd(), &allowed).is_ok())
}

fn leaf_of(group: &Group) -> Group {
    Group::without_limits(group.path.join(LEAF))
}

fn give(group: &Group, owner: u32) -> io::Result<()> {
    group.make()?;
    let give = |name: &str| ignore_missing(chown(group.path.join(name), Some(owner), Some(owner)));
    DELEGATED.into_iter().chain(["."]).try_for_each(give)
}

/// Copies a setting from the nearest ancestor that has one. A version 1 cpuset takes no process before that.
fn inherit(group: &Path, name: &str) -> io::Result<String> {
    let own = fs::read_to_string(group.join(name))?;
    let Some(parent) = group.parent().filter(|_| own.trim().is_empty()) else { return Ok(own) };
    let value = inherit(parent, name)?;
    fs::write(group.join(name), &value).map(|()| value)
}

fn enable_controllers(group: &Path) -> io::Result<()> {
    let names = fs::read_to_string(group.join("cgroup.controllers"))?;
    // Before Linux 6.2, a new cpuset resets the CPU affinity.
    names
        .split_whitespace()
        .filter(|name| *name != "cpuset")
        .try_for_each(|name| fs::write(group.join(SUBTREE), format!("+{name}")))
}

/// Joins a delegated group whose container already runs.
pub(crate) fn join_running(group: &Group) -> io::Result<()> {
    if group.path.join(SUBTREE).exists() {
        let leaf = leaf_of(group);
        return leaf.make().and_then(|()| leaf.join());
    }
    group.join()
}

/// Moves a container's processes out of its root group, which in version 2 cannot have both processes and controllers.
pub(crate) fn leave_root(path: &Path) -> io::Result<()> {
    let root = Group::without_limits(path.to_owned());
    if !root.path.join(SUBTREE).exists() {
        return Ok(());
    }
    // The OCI runtime is in this group until it exits.
    root.move_to_leaf(LEAF)?;
    enable_controllers(&root.path)?;
    // Some language runtimes read only the limits of their own group.
    let repeat = |name| fs::write(root.path.join(LEAF).join(name), fs::read(root.path.join(name))?);
    ["memory.max", "cpu.max"].into_iter().try_for_each(repeat)
}
