//! Creates the device nodes of a container, and keeps it from all other devices.
//!
//! The nodes are the launcher's own, so they can have owners that a user namespace maps, and the host's stay unchanged.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use nix::mount::{MsFlags, mount};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use sandkeeper_ioctls::devices::{self, Rule};

use crate::cgroup::Group;
use crate::container_spec::{ContainerSpec, DeviceNode, Devices};

/// The devices of every container: null, zero, full, random, urandom, tty, ptmx and the terminals.
const USUAL: [(u32, Option<u32>); 8] = [
    (1, Some(3)),
    (1, Some(5)),
    (1, Some(7)),
    (1, Some(8)),
    (1, Some(9)),
    (5, Some(0)),
    (5, Some(2)),
    (136, None),
];

/// Creates the nodes, in the mount namespace of the calling process.
pub(super) fn create_nodes(devices: &Devices) -> io::Result<()> {
    fs::create_dir_all(Devices::DIR)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount(Some("tmpfs"), Devices::DIR, Some("tmpfs"), flags, Some("mode=711,size=4k"))?;
    for (index, node) in devices.nodes.iter().enumerate() {
        let path = Devices::source(index);
        let kind = match node.kind {
            'b' => FileType::BlockDevice,
            'c' => FileType::CharacterDevice,
            _ => FileType::Fifo,
        };
        mknodat(CWD, &path, kind, Mode::empty(), makedev(node.major, node.minor))?;
        chown(&path, Some(node.uid), Some(node.gid))?;
        fs::set_permissions(&path, Permissions::from_mode(node.mode))?;
    }
    Ok(())
}

/// All that a container may use.
pub(super) fn rules(container: &ContainerSpec) -> Vec<Rule> {
    let rule = |node: &DeviceNode| {
        let mut rule = Rule::new(node.major, Some(node.minor));
        rule.is_block = node.kind == 'b';
        rule.read = node.read;
        rule.write = node.write;
        rule
    };
    let own = container.devices.iter().flat_map(|devices| &devices.nodes).filter(|node| node.kind != 'p');
    USUAL.into_iter().map(|(major, minor)| Rule::new(major, minor)).chain(own.map(rule)).collect()
}

/// Limits a container in `groups` to its [`rules`], for an OCI runtime that leaves control groups to the launcher. It
/// needs root, and the calling process must have one thread.
pub(super) fn restrict(container: &ContainerSpec, devices: &Devices, groups: &[Group]) -> io::Result<()> {
    let rules = rules(container);
    let restricted = match (&devices.group, groups.first()) {
        (Some(group), _) => restrict_v1(group, &rules),
        (None, Some(group)) => {
            File::open(&group.path).and_then(|group| devices::restrict(group.as_fd(), &rules))
        }
        (None, None) => Err(io::Error::other("the agent has no control groups")),
    };
    if need_rules(devices) { restricted } else { Ok(()) }
}

/// A container cannot create nodes, so it depends on the rules only for a node that it may not use in full.
pub(super) fn need_rules(devices: &Devices) -> bool {
    devices.nodes.iter().any(|node| !node.read || !node.write)
}

fn restrict_v1(group: &Path, rules: &[Rule]) -> io::Result<()> {
    fs::create_dir_all(group)?;
    fs::write(group.join("devices.deny"), "a")?;
    for rule in rules {
        fs::write(group.join("devices.allow"), v1_entry(rule))?;
    }
    Group::without_limits(group.to_owned()).join()
}

fn v1_entry(rule: &Rule) -> String {
    let kind = if rule.is_block { 'b' } else { 'c' };
    let minor = rule.minor.map_or_else(|| "*".to_owned(), |minor| minor.to_string());
    let read = if rule.read { "r" } else { "" };
    let write = if rule.write { "w" } else { "" };
    format!("{kind} {}:{minor} {read}{write}m", rule.major)
}

/// Joins the version 1 group of a running container, if [`restrict`] could create one.
pub(super) fn join(container: &ContainerSpec) -> io::Result<()> {
    let group = container.devices.as_ref().and_then(|devices| devices.group.clone());
    group.filter(|group| group.exists()).map_or(Ok(()), |group| Group::without_limits(group).join())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_1_entry_has_only_the_allowed_access() {
        let mut disk = Rule::new(7, Some(3));
        disk.is_block = true;
        disk.write = false;
        assert_eq!([disk, Rule::new(136, None)].map(|rule| v1_entry(&rule)), ["b 7:3 rm", "c 136:* rwm"]);
    }
}
