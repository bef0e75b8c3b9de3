//! Prepares the calling process, which must have one thread, and replaces it with the OCI runtime or CRIU.
//!
//! The mounts are made in a namespace that ends with the OCI runtime. The host's mount table never has them, so no
//! crash can leave one behind.

use std::fs::{self, File};
use std::io::{self, PipeWriter, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns};
use nix::unistd::{chroot, dup2_stderr, dup2_stdout, fchdir};
use sandkeeper_agent_base::{apparmor, netns, overlay};
use sandkeeper_supervisor::disk_reserve::DiskReserve;

use crate::cgroup::{Group, join_groups};
use crate::container::nesting::{groups, mounts};
use crate::container::{devices, on_demand, public_bundle, shown_limits};
use crate::container_spec::{ContainerSpec, Flavor};
use crate::forking::children::detach_from_parent;
use crate::watch::required;
use crate::{SandboxDir, ShimSpec, StageError};

/// The OCI runtime's files in the sandbox's directory.
const PID_FILE: &str = "runtime.pid";
const LOG_FILE: &str = "runtime.log";
/// The launcher's exit code if it fails before the OCI runtime starts, which is the host's fault.
pub(super) const HOST_FAULT_EXIT_CODE: i32 = 125;
/// The most bytes of the OCI runtime's error message.
const MAX_MESSAGE_BYTES: u64 = 4_096;
/// Where a host with version 1 control groups also mounts version 2. crun refuses some such hosts.
const HYBRID_MOUNT: &str = "/sys/fs/cgroup/unified";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The container's output.
#[derive(Clone, Copy)]
pub(super) struct Streams<'a> {
    pub(super) stdout: &'a PipeWriter,
    /// `None`: errors go to `stdout`.
    pub(super) stderr: Option<&'a File>,
}

/// Starts the container. `lookups`: see [`on_demand::Lookups::into_mount`].
pub(super) fn become_runtime(
    dir: &SandboxDir,
    spec: &ShimSpec,
    container: &ContainerSpec,
    streams: Streams<'_>,
    lookups: Option<&OwnedFd>,
) -> ! {
    let Err(error) = run(dir, spec, container, streams, lookups);
    let _ = writeln!(io::stderr(), "{error}");
    std::process::exit(HOST_FAULT_EXIT_CODE)
}

/// The id of the process that the OCI runtime has started.
pub(super) fn first_pid(dir: &SandboxDir) -> io::Result<i32> {
    fs::read_to_string(dir.path().join(PID_FILE))?.trim().parse().map_err(io::Error::other)
}

/// The last line that the OCI runtime has logged.
pub(super) fn last_logged_line(dir: &SandboxDir) -> Option<String> {
    last_line(File::open(dir.path().join(LOG_FILE)).ok()?)
}

/// Adds a hint to the reason of a failed start. SELinux may also keep the OCI runtime from writing its message.
pub(super) fn with_selinux_hint(reason: String) -> String {
    if !fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1")) {
        return reason;
    }
    format!(
        "{reason}; SELinux is enforcing, and may have stopped the container: look for AVC denials in the audit log, and \
         allow the OCI runtime to use the agent's data directory"
    )
}

pub(super) fn last_line(file: File) -> Option<String> {
    let mut bytes = Vec::new();
    // A pipe that has other writers ends with an error.
    let _ = file.take(MAX_MESSAGE_BYTES).read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).trim().lines().last().map(|line| line.replace(char::is_control, " "))
}

fn run(
    dir: &SandboxDir,
    spec: &ShimSpec,
    container: &ContainerSpec,
    Streams { stdout, stderr }: Streams<'_>,
    lookups: Option<&OwnedFd>,
) -> Result<!, StageError> {
    dup2_stdout(stdout)
        .and_then(|()| dup2_stderr(stderr.map_or(stdout.as_fd(), AsFd::as_fd)))
        .map_err(StageError::context("cannot redirect the output"))?;
    detach_from_parent(stdout)?;
    // CRIU restores the profile of each process.
    if container.restore.is_none() {
        apparmor::use_container_profile();
    }
    // runc puts the container into its groups. The others leave that to the launcher.
    let joins_groups = container.program.flavor != Flavor::Runc;
    if let Some(nesting) = &container.nesting {
        join_groups(&nesting.groups, |group| {
            groups::delegate(group, container.root)?;
            if joins_groups { group.join() } else { Ok(()) }
        })?;
    }
    let devices_are_restricted = match &container.nesting {
        Some(nesting) => groups::restrict_devices(&nesting.groups, devices::rules(container)),
        None => false,
    };
    enter(dir, spec, container)?;
    if let Some(devices) = container.devices.as_ref().filter(|_| !container.overlay.rootless) {
        devices::create_nodes(devices).map_err(StageError::context("cannot create the device nodes"))?;
        if joins_groups && container.nesting.is_none() {
            devices::restrict(container, devices, &spec.groups)
                .map_err(StageError::context("cannot enforce the permissions of the devices"))?;
        } else if joins_groups && !devices_are_restricted && devices::need_rules(devices) {
            let cause = io::Error::other("with nesting, that needs cgroup v2 or runc");
            return Err(StageError::context("cannot enforce the permissions of the devices")(cause));
        }
    }
    let users =
        container.nesting.as_ref().map(|nesting| mounts::prepare(nesting, container.overlay.rootless));
    let users = users.transpose().map_err(StageError::context("cannot prepare the mounts for nesting"))?;
    for host_dir in &container.host_dirs {
        super::host_mounts::mount(host_dir, container)
            .map_err(StageError::context(format!("cannot mount the host directory {}", host_dir.name)))?;
    }
    mount_root(dir, container, lookups).map_err(StageError::context("cannot mount the root file system"))?;
    shown_limits::prepare_gvisor(dir, container)
        .map_err(StageError::context("cannot show the limits to gVisor"))?;
    if devices_are_restricted && let Some(nesting) = &container.nesting {
        mounts::relax(nesting, &container.rootfs)
            .map_err(StageError::context("cannot set the flags of the mounts"))?;
    }
    if let Some(users) = &users {
        mounts::lock(users).map_err(StageError::context("cannot lock the mounts"))?;
    }
    if let Some(restore) = &container.restore {
        let prepared = super::restore::prepare(dir, container, restore, &dir.path().join(PID_FILE));
        let mut criu = prepared.map_err(StageError::context("cannot prepare the restore"))?;
        join_groups(&spec.groups, Group::join)?;
        return exec(criu.command.env("PATH", PATH).envs(spec.envs.iter()));
    }
    if joins_groups && container.nesting.is_none() {
        join_groups(&spec.groups, Group::join)?;
    }
    let bundle = if container.program.flavor == Flavor::Runsc && container.root != 0 {
        public_bundle::create(dir).map_err(StageError::context("cannot prepare the mounts for gVisor"))?
    } else if container.root != 0 && container.devices.as_ref().is_some_and(|devices| devices.shares_bundle) {
        public_bundle::for_hooks(dir, container.root)
            .map_err(StageError::context("cannot prepare the bundle for the hooks of the devices"))?
    } else {
        dir.path()
    };
    let mut command = command(dir, spec, container);
    command.arg("--log").arg(dir.path().join(LOG_FILE));
    command
        .args(["run", "--detach", "--bundle"])
        .arg(bundle)
        .arg("--pid-file")
        .arg(dir.path().join(PID_FILE));
    // A user other than root may have only 200 keys. The seccomp profile blocks all access to keyrings, and gVisor has none.
    let has_key_quota = container.overlay.rootless || container.root != 0 || container.nesting.is_some();
    if has_key_quota && container.program.flavor != Flavor::Runsc {
        command.arg("--no-new-keyring");
    }
    command.arg(&spec.sandbox.sandbox_id);
    // crun runs from a read-only mount, so that no container can overwrite it. Given this variable, it checks whether it
    // has one, instead of creating one and loading a second time.
    let program = &container.program;
    if program.flavor == Flavor::Crun && overlay::bind_read_only(&program.path, &program.path).is_ok() {
        command.env("_LIBCONTAINER_CLONED_BINARY", "1");
    }
    exec(&mut command)
}

/// Starts the relay that `process` describes, a file in a sandbox's directory, on this process's standard streams.
pub(crate) fn relay(process: &Path) -> Result<!, StageError> {
    let dir = SandboxDir::containing(process);
    let spec = required(dir.read_spec(), "spec.json")?;
    let container = required(Ok(spec.container.as_ref()), "the container in spec.json")?;
    // This process lasts as long as the task. A mount namespace of its own would keep other sandboxes' volumes busy.
    enter_network(&spec)?;
    apparmor::use_container_profile();
    if container.program.flavor != Flavor::Runc {
        match &container.nesting {
            Some(nesting) => join_groups(&nesting.groups, groups::join_running)?,
            None => join_groups(&spec.groups, Group::join)?,
        }
        devices::join(container)
            .map_err(StageError::context("cannot join the control group of the devices"))?;
    }
    exec(
        command(&dir, &spec, container)
            .args(["exec", "--process"])
            .arg(process)
            .arg(&spec.sandbox.sandbox_id),
    )
}

fn enter_network(spec: &ShimSpec) -> Result<(), StageError> {
    spec.network
        .as_deref()
        .map_or(Ok(()), netns::enter)
        .map_err(StageError::context("cannot enter the sandbox's network"))
}

/// Enters the sandbox's network, and a new mount namespace.
fn enter(dir: &SandboxDir, spec: &ShimSpec, container: &ContainerSpec) -> Result<(), StageError> {
    enter_network(spec)?;
    if let Some(namespace) = &container.mount_namespace {
        enter_mounts(dir, namespace)
            .map_err(StageError::context("cannot enter the agent's mount namespace"))?;
    }
    overlay::unshare_mounts().map_err(StageError::context("cannot create a mount namespace"))?;
    if let Some(networks) = spec.network.as_deref().and_then(Path::parent) {
        // This only spares the OCI runtime a mount for every other sandbox.
        let _ = umount2(networks, MntFlags::MNT_DETACH);
    }
    if container.program.flavor == Flavor::Crun && Path::new(HYBRID_MOUNT).exists() {
        mount_read_only("tmpfs", Path::new(HYBRID_MOUNT))
            .map_err(StageError::context(format!("cannot hide {HYBRID_MOUNT}")))?;
    }
    if container.program.flavor == Flavor::Runsc && spec.network.is_some() {
        hide_network_settings(&container.rootfs)
            .map_err(StageError::context("cannot prepare the network for gVisor"))?;
    }
    Ok(())
}

/// Stays in the host's namespace if the agent has closed this one.
fn enter_mounts(dir: &SandboxDir, namespace: &Path) -> io::Result<()> {
    let identity = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    let is_namespace = fs::read_link(namespace).is_ok_and(|link| link.to_string_lossy().starts_with("mnt:"));
    if !is_namespace {
        return Ok(());
    }
    let Ok(namespace) = File::open(namespace) else { return Ok(()) };
    let view = || [Path::new("/"), dir.path()].map(|path| identity(path).ok());
    let own = File::open("/proc/self/ns/mnt")?;
    let root = File::open("/")?;
    let before = view();
    // The descriptor's number may have been reused for another namespace, or the agent may be in a chroot.
    let has_entered = setns(namespace, CloneFlags::CLONE_NEWNS).is_ok();
    if has_entered && view() != before {
        setns(own, CloneFlags::CLONE_NEWNS)?;
        fchdir(root)?;
        chroot(".")?;
    }
    Ok(())
}

/// Older versions of runsc refuse a network namespace that shows `rmem_default`, which they take for the host's. Recent
/// kernels show it in all.
fn hide_network_settings(scratch: &Path) -> io::Result<()> {
    // A user namespace may mount procfs only if it has an instance without hidden parts.
    let whole = scratch.join("proc");
    fs::create_dir_all(&whole)?;
    mount(Some("proc"), &whole, Some("proc"), MsFlags::empty(), None::<&str>)?;
    mount_read_only("tmpfs", Path::new("/proc/sys/net/core"))
}

fn mount_root(dir: &SandboxDir, container: &ContainerSpec, lookups: Option<&OwnedFd>) -> io::Result<()> {
    if let Some(sysfs) = &container.sysfs {
        fs::create_dir(sysfs)?;
        mount_read_only("sysfs", sysfs)?;
    }
    for image in &container.image_mounts {
        overlay::mount_layers(&image.lower, container.overlay.rootless, &image.source)?;
    }
    fs::create_dir_all(&container.rootfs)?;
    // The mount needs space on a disk that may be full.
    let reserve = container.disk.as_deref().map(DiskReserve::release).transpose()?;
    let mounted = match &container.on_demand {
        Some(source) => on_demand::mount(&container.overlay, source, lookups, dir.path(), &container.rootfs),
        None => container.overlay.mount(&container.rootfs),
    };
    if let Some(reserve) = reserve {
        reserve.restore();
    }
    mounted
}

fn mount_read_only(kind: &str, target: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    Ok(mount(Some(kind), target, Some(kind), flags, None::<&str>)?)
}

/// The OCI runtime with its global options.
fn command(dir: &SandboxDir, spec: &ShimSpec, container: &ContainerSpec) -> Command {
    let options: &[&str] = match container.program.flavor {
        Flavor::Crun => &["--cgroup-manager=disabled"],
        // An overlay of gVisor's own would keep changes from a disk.
        Flavor::Runsc if container.offline => &["--ignore-cgroups", "--overlay2=none", "--network=none"],
        Flavor::Runsc if spec.network.is_some() => {
            &["--ignore-cgroups", "--overlay2=none", "--network=sandbox"]
        }
        Flavor::Runsc => &["--ignore-cgroups", "--overlay2=none", "--network=host"],
        Flavor::Runc if container.overlay.rootless => &["--rootless=true"],
        Flavor::Runc => &[],
    };
    let mut command = Command::new(&container.program.path);
    command
        .env_clear()
        .env("PATH", PATH)
        .envs(spec.envs.iter())
        .arg("--root")
        .arg(dir.oci_state())
        .args(options);
    command
}

fn exec(command: &mut Command) -> Result<!, StageError> {
    Err(StageError { cause: command.exec(), what: format!("cannot run {}", command.get_program().display()) })
}
