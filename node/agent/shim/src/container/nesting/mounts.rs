//! Prepares the sources of a container's mounts, in the mount namespace of its launcher.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use fork::{Fork, fork};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{CWD, FileType, Mode, OFlags, makedev, mknodat, open};
use rustix::mount::{MountAttrFlags, MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use sandkeeper_ioctls::namespaces::{owner, set_mount_attributes};

use crate::container_spec::{Nesting, Source};
use crate::forking::children::wait_for;

/// Prepares everything, and returns the container's user namespace. The process must be in the container's network.
pub(crate) fn prepare(nesting: &Nesting, is_rootless: bool) -> io::Result<OwnedFd> {
    let users = owner(File::open("/proc/self/ns/net")?.as_fd())?;
    fs::create_dir(&nesting.scratch)?;
    mount(Some("tmpfs"), &nesting.scratch, Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=755,size=4k"))?;
    File::create(nesting.user_namespace())?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::AT_EMPTY_PATH;
    attach(&open_tree(&users, "", flags)?, &nesting.user_namespace())?;
    if !is_rootless {
        // The host's own nodes may be missing, or closed to other users.
        for (_, minor) in Nesting::DEVICES {
            let path = nesting.device(minor);
            let number = makedev(Nesting::DEVICE_MAJOR, minor);
            mknodat(CWD, &path, FileType::CharacterDevice, Mode::empty(), number)?;
            fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        }
    }
    nesting.sources.iter().try_for_each(|source| cover(source, users.as_fd()))?;
    Ok(users)
}

/// Mounts a path over itself, with the restrictions and ids that the container gets.
fn cover(source: &Source, users: BorrowedFd<'_>) -> io::Result<()> {
    let copy = open_tree(CWD, &source.path, OpenTreeFlags::OPEN_TREE_CLONE)?;
    let mut flags = MountAttrFlags::MOUNT_ATTR_NODEV;
    flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, source.read_only);
    set_mount_attributes(copy.as_fd(), flags, MountAttrFlags::empty(), source.idmapped.then_some(users))
        .map_err(|error| {
            io::Error::other(format!(
                "{error}; nesting needs Linux 5.19, and a data directory on ext4, XFS or Btrfs"
            ))
        })?;
    attach(&copy, &source.path)
}

fn attach(detached: &OwnedFd, target: &Path) -> io::Result<()> {
    Ok(move_mount(detached, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Clears `nodev` and `nosuid` on the root and the sources, which is safe only once the container's devices are
/// restricted. Docker and runc 1.1 drop these flags in a read-only remount, which fails if they are locked.
pub(crate) fn relax(nesting: &Nesting, root: &Path) -> io::Result<()> {
    let cleared = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID;
    let relax = |path: &Path| {
        // A source may be a socket, which cannot be opened otherwise.
        let source = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        set_mount_attributes(source.as_fd(), MountAttrFlags::empty(), cleared, None)
    };
    nesting.sources.iter().map(|source| source.path.as_path()).chain([root]).try_for_each(relax)
}

/// Locks the flags of all mounts of this process, which must have one thread. The container could otherwise remount a
/// read-only volume as writable, depending on how the OCI runtime binds it.
///
/// The kernel locks mounts when it copies them to a namespace with another owner, so they pass through one of `users`.
pub(crate) fn lock(users: &OwnedFd) -> io::Result<()> {
    let (mut ours, mut theirs) = UnixStream::pair()?;
    let Fork::Parent(child) = fork()? else {
        drop(ours);
        if setns(users, CloneFlags::CLONE_NEWUSER).and_then(|()| unshare(CloneFlags::CLONE_NEWNS)).is_ok() {
            // The parent reports a failure.
            let _ = theirs.write_all(&[0]).and_then(|()| theirs.read_exact(&mut [0]));
        }
        std::process::exit(0)
    };
    drop(theirs);
    let copied = ours.read_exact(&mut [0]).and_then(|()| File::open(format!("/proc/{child}/ns/mnt")));
    drop(ours);
    wait_for(child);
    setns(copied?, CloneFlags::CLONE_NEWNS)?;
    Ok(unshare(CloneFlags::CLONE_NEWNS)?)
}
