//! Confines QEMU and the runner.
//!
//! QEMU gets its disks, tap device and sockets as descriptors. Its root has only the system's programs and libraries,
//! and its network namespace is empty. It shares a user id with its runner, but is alone in its PID namespace, so it can
//! neither signal nor trace the runner.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use fork::{Fork, fork};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::{Mode, SFlag, mknod, umask};
use nix::unistd::{Gid, Uid, chdir, chroot, pivot_root, setgroups, setresgid, setresuid, setsid};
use rustix::io::{FdFlags, fcntl_setfd};

use super::spec::Spec;
use crate::context::Context;
use crate::qemu::{Accelerator, Arguments};

/// Where QEMU finds the guest's kernel.
pub(super) const KERNEL: &str = "/kernel";
/// Where QEMU finds the guest's initramfs.
pub(super) const INITRAMFS: &str = "/initramfs";
const SYSTEM_PATHS: [&str; 7] =
    ["/usr", "/bin", "/lib", "/lib64", "/etc/ld.so.cache", "/dev/null", "/dev/urandom"];
const NONE: Option<&str> = None;

/// Forks a child that is process 1 of a new PID namespace.
pub(super) fn fork_isolated() -> io::Result<Fork> {
    let own = File::open("/proc/self/ns/pid")?;
    unshare(CloneFlags::CLONE_NEWPID)?;
    let forked = fork()?;
    if matches!(forked, Fork::Parent(_)) {
        // A process whose children go to another namespace cannot start threads.
        setns(&own, CloneFlags::CLONE_NEWPID)?;
    }
    Ok(forked)
}

/// Turns a child of [`fork_isolated`] into QEMU.
pub(super) fn exec_qemu(spec: &Spec, directory: &Path, arguments: &Arguments) -> io::Result<!> {
    let mut largest_disk = 0;
    for disk in spec.disks.iter().filter(|disk| !disk.read_only) {
        largest_disk = disk.path.metadata()?.len().next_multiple_of(4096).max(largest_disk);
    }
    // Stop signals are sent to the runner's process group, and are meant for the workload.
    setsid().cannot("create a session")?;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC)
        .cannot("create namespaces for QEMU")?;
    enter_root(spec, &directory.join("vm-root")).cannot("prepare QEMU's root directory")?;
    // QEMU could otherwise fill the host's disk by writing past the end of a file.
    setrlimit(Resource::RLIMIT_FSIZE, largest_disk, largest_disk).cannot("limit the size of files")?;
    become_user(spec.uid)?;
    // Changing the user clears this, so it comes afterwards.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    // Only the runner reads the standard error, so polling reports an error if it has exited already.
    let stderr = io::stderr();
    if poll(&mut [PollFd::new(stderr.as_fd(), PollFlags::empty())], PollTimeout::ZERO)? > 0 {
        return Err(io::Error::other("the runner has exited"));
    }
    for descriptor in arguments.descriptors() {
        fcntl_setfd(descriptor, FdFlags::empty())?;
    }
    SigSet::empty().thread_set_mask()?;
    let program = &spec.machine.qemu.program;
    let error = Command::new(program).args(arguments.list()).env_clear().exec();
    Err(error).cannot(format!("run {} as user {}", program.display(), spec.uid))
}

/// Leaves the runner only the files that it has open. Its root becomes `directory`, which it may not read.
pub(super) fn confine_runner(directory: &Path, uid: u32) -> io::Result<()> {
    chroot(directory).and_then(|()| chdir("/")).cannot("change the runner's root directory")?;
    become_user(uid)?;
    Ok(prctl::set_dumpable(false)?)
}

/// Gives up root, and with it all capabilities.
fn become_user(id: u32) -> io::Result<()> {
    if id == 0 || id == u32::MAX {
        return Err(io::Error::other(format!("QEMU must not run as user {id}")));
    }
    let user = Uid::from_raw(id);
    let group = Gid::from_raw(id);
    setgroups(&[])
        .and_then(|()| setresgid(group, group, group))
        .and_then(|()| setresuid(user, user, user))
        .and_then(|()| prctl::set_no_new_privs())
        .cannot(format!("switch to user {id}"))
}

fn enter_root(spec: &Spec, root: &Path) -> io::Result<()> {
    umask(Mode::from_bits_truncate(0o022));
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    fs::create_dir_all(root)?;
    mount(Some("tmpfs"), root, Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=755"))?;
    let inside = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path));
    for path in visible_paths(&spec.machine.qemu.program).iter().filter(|path| path.exists()) {
        bind(path, &inside(path)).cannot(format!("mount {}", path.display()))?;
    }
    for (source, target) in [(&spec.kernel, KERNEL), (&spec.initramfs, INITRAMFS)] {
        let target = inside(Path::new(target));
        provide(source, &target).cannot(format!("read {}", source.display()))?;
    }
    if spec.machine.accelerator() == Accelerator::Kvm {
        // A node of its own, so that QEMU needs no group of the host.
        let device = fs::metadata("/dev/kvm")?.rdev();
        let node = root.join("dev/kvm");
        mknod(&node, SFlag::S_IFCHR, Mode::S_IRUSR | Mode::S_IWUSR, device)?;
        chown(node, Some(spec.uid), None)?;
    }
    // Unlike chroot, this releases the host's mounts, which include other sandboxes' volumes.
    chdir(root)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}

/// The system's files, and those of a QEMU that is installed elsewhere.
fn visible_paths(program: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from(SYSTEM_PATHS.map(PathBuf::from));
    if let Some(prefix) = program.parent().and_then(Path::parent).filter(|_| !program.starts_with("/usr")) {
        paths.push(program.to_owned());
        paths.extend(["lib", "lib64", "share"].map(|name| prefix.join(name)));
    }
    paths
}

/// Makes a file readable at `target`. Some distributions let only root read their kernels.
fn provide(source: &Path, target: &Path) -> io::Result<()> {
    if source.metadata()?.mode() & 0o004 != 0 {
        return bind(source, target);
    }
    fs::copy(source, target)?;
    fs::set_permissions(target, fs::Permissions::from_mode(0o444))
}

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    if source.is_dir() {
        fs::create_dir_all(target)?;
    } else {
        target.parent().map(fs::create_dir_all).transpose()?;
        File::create_new(target)?;
    }
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE)?;
    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID;
    Ok(mount(NONE, target, NONE, read_only, NONE)?)
}
