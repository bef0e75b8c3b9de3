//! Finds the owner of a namespace, and applies the ids of a user namespace to a mount.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};

use rustix::ioctl::{Opcode, opcode};
use rustix::mount::{MountAttrFlags, MountPropagationFlags};

const NS_GET_USERNS: Opcode = opcode::none(0xb7, 0x1);

/// Opens the user namespace that owns `namespace`. The descriptor is closed on exec.
pub fn owner(namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // SAFETY: NS_GET_USERNS takes no argument.
    let owner = unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_USERNS as _) };
    if owner < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(owner) })
}

/// Sets `flags` and clears `cleared` on a mount. With `users`, a detached mount is idmapped for that user namespace.
pub fn set_mount_attributes(
    mount: BorrowedFd<'_>,
    flags: MountAttrFlags,
    cleared: MountAttrFlags,
    users: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    mount_setattr(mount, flags, cleared, users, false)
}

/// Sets `flags` on a mount and all mounts below it, and makes them private, so that no other mount appears there.
/// `users` is as in [`set_mount_attributes`].
pub fn restrict_mount_tree(
    mount: BorrowedFd<'_>,
    flags: MountAttrFlags,
    users: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    mount_setattr(mount, flags, MountAttrFlags::empty(), users, true)
}

fn mount_setattr(
    mount: BorrowedFd<'_>,
    mut flags: MountAttrFlags,
    cleared: MountAttrFlags,
    users: Option<BorrowedFd<'_>>,
    is_private_tree: bool,
) -> io::Result<()> {
    flags.set(MountAttrFlags::MOUNT_ATTR_IDMAP, users.is_some());
    // `struct mount_attr`: the flags to set and to clear, the propagation type, and the user namespace.
    let attributes = [
        u64::from(flags.bits()),
        u64::from(cleared.bits()),
        if is_private_tree { u64::from(MountPropagationFlags::PRIVATE.bits()) } else { 0 },
        users.map_or(0, |users| users.as_raw_fd() as u64),
    ];
    let mount = mount.as_raw_fd();
    let size = size_of_val(&attributes);
    // SAFETY: the call only reads the terminated path and `size` bytes of the attributes.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount,
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | if is_private_tree { libc::AT_RECURSIVE } else { 0 },
            attributes.as_ptr(),
            size,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
