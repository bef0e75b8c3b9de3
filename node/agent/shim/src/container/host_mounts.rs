//! Mounts a host directory in the launcher's namespace, on a path that no sandbox can change. The OCI runtime binds that.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use fork::{Fork, fork};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{CWD, StatVfsMountFlags};
use rustix::mount::{
    MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount_change, move_mount, open_tree,
};
use sandkeeper_agent_base::host_dirs;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_ioctls::namespaces::restrict_mount_tree;

use super::nesting::namespaces::open_user_namespace;
use crate::container_spec::{ContainerSpec, Flavor, MountIds, MountedHostDir};
use crate::forking::children::wait_for;
use crate::mountinfo::{self, Mount};

/// Makes a detached copy of a mount, which disappears when it is closed.
const CLONE: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);

/// The process must have one thread.
pub(super) fn mount(dir: &MountedHostDir, container: &ContainerSpec) -> io::Result<()> {
    let opened = host_dirs::open(&host_dirs::open_root(&dir.root)?, &dir.subdir)?;
    // The OCI runtime would make it writable.
    if !dir.read_only && host_dirs::mount_flags(&opened)?.contains(StatVfsMountFlags::RDONLY) {
        return Err(io::Error::other("it has become read-only"));
    }
    let tree = open_tree(&opened, "", CLONE | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE)?;
    let mut flags = MountAttrFlags::MOUNT_ATTR_NODEV;
    flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, dir.read_only);
    let users = dir.ids.as_ref().map(user_namespace).transpose()?;
    restrict_mount_tree(tree.as_fd(), flags, users.as_ref().map(File::as_fd)).map_err(|error| {
        let more =
            if users.is_some() { ", and `:owner` a file system such as ext4, XFS or Btrfs" } else { "" };
        io::Error::other(format!("{error}; host directories need Linux 5.12{more}"))
    })?;
    fs::create_dir_all(&dir.source)?;
    move_mount(&tree, "", CWD, &dir.source, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    let table = mountinfo::read()?;
    let top = dir.source.canonicalize()?;
    if dir.needs_nosuid {
        require_nosuid(&table, &top)?;
    }
    restrict_mount_tree(tree.as_fd(), MountAttrFlags::MOUNT_ATTR_NOSUID, None)?;
    // For a user namespace, crun 1.8 copies a source in advance and without the mounts below it, which would show what
    // they cover. If that fails, it binds all of it later, in a namespace whose mounts it has made private.
    let has_submounts = table.iter().any(|mount| mount.point != top && mount.point.starts_with(&top));
    if has_submounts && container.program.flavor == Flavor::Crun && container.root != 0 {
        mount_change(&top, MountPropagationFlags::UNBINDABLE)?;
    }
    Ok(())
}

/// Whether `dir` can be offered with `:owner`. Shared folders and network file systems mostly cannot. `program` has the
/// helper for namespaces. Needs root. Blocks.
pub fn has_idmapped_mounts(program: &Path, dir: &Path) -> io::Result<bool> {
    let users = open_user_namespace(program, IdMap::Identity)?;
    // Without the mounts below it, because a container may mount a subdirectory that has none.
    let tree = open_tree(CWD, dir, CLONE)?;
    match restrict_mount_tree(tree.as_fd(), MountAttrFlags::empty(), Some(users.as_fd())) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
        mapped => mapped.map(|()| true),
    }
}

/// Fails if a writable mount at or below `top` honours setuid bits.
fn require_nosuid(table: &[Mount], top: &Path) -> io::Result<()> {
    for mount in table {
        let is_safe = mount.has_option("ro") || mount.has_option("nosuid");
        if !is_safe && let Ok(inner) = mount.point.strip_prefix(top) {
            return Err(io::Error::other(format!(
                "the host has mounted ./{} without nosuid, so a container could leave a setuid program of root in it",
                inner.display()
            )));
        }
    }
    Ok(())
}

/// Creates a user namespace that only describes the ids of a mount.
fn user_namespace(ids: &MountIds) -> io::Result<File> {
    let (mut ours, mut theirs) = UnixStream::pair()?;
    let Fork::Parent(child) = fork()? else {
        drop(ours);
        if unshare(CloneFlags::CLONE_NEWUSER).is_ok() {
            // The parent reports a failure.
            let _ = theirs.write_all(&[0]).and_then(|()| theirs.read_exact(&mut [0]));
        }
        std::process::exit(0)
    };
    drop(theirs);
    let created = ours.read_exact(&mut [0]).and_then(|()| {
        fs::write(format!("/proc/{child}/uid_map"), &ids.uid_map)?;
        fs::write(format!("/proc/{child}/gid_map"), &ids.gid_map)?;
        File::open(format!("/proc/{child}/ns/user"))
    });
    drop(ours);
    wait_for(child);
    created.map_err(|error| io::Error::other(format!("cannot create a user namespace for `:owner`: {error}")))
}
