//! The mounts of a container. Pure.

use std::path::{Path, PathBuf};

use oci_spec::OciSpecError;
use oci_spec::runtime::{Mount, MountBuilder, get_default_mounts};
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_supervisor::Tmpfs;

use super::docker::AsDocker;
use super::user::User;
use crate::runtime::volumes::MountedVolume;

/// The size of a memory-backed file system of a sandbox that has no memory limit.
const DEFAULT_TMPFS_BYTES: u64 = 1 << 30;

/// The kernel's file systems: `/proc`, `/dev`, `/sys` and those inside them.
pub(in crate::runtime) fn standard(
    sandbox: &SandboxSpec,
    as_docker: &AsDocker,
    ids: IdMap,
) -> Result<Vec<Mount>, OciSpecError> {
    let adapt = |default: Mount| match default.destination().to_str() {
        Some("/dev/shm") => {
            let options = ["nosuid", "noexec", "nodev", "mode=1777"];
            tmpfs("shm", "/dev/shm", &options, shm_size(sandbox, as_docker))
        }
        Some("/dev") if memory_limit(sandbox).is_some() => tmpfs(
            "tmpfs",
            "/dev",
            &["nosuid", "strictatime", "mode=755"],
            memory_limit(sandbox).map(Tmpfs::dev),
        ),
        // Only the owner of a network namespace may mount sysfs.
        Some("/sys") if ids != IdMap::Identity && sandbox.network == NetworkMode::Host => {
            mount("bind", "/sys", "/sys", &["rbind", "rprivate", "ro", "nosuid", "noexec", "nodev"])
        }
        // The group `tty` has no mapping.
        Some("/dev/pts") if ids == IdMap::Rootless(1) => mount(
            "devpts",
            "devpts",
            "/dev/pts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620"],
        ),
        _ => Ok(default),
    };
    get_default_mounts().into_iter().map(adapt).collect()
}

/// Keeps a `VOLUME` path writable under a read-only root. `copies_up`: the runtime can fill it with the image's files.
pub(in crate::runtime) fn scratch(
    path: &Path,
    size: Option<Tmpfs>,
    user: &User,
    copies_up: bool,
) -> Result<Mount, OciSpecError> {
    let uid = format!("uid={}", user.uid);
    let gid = format!("gid={}", user.gid);
    let mut options = vec!["nosuid", "nodev", &uid, &gid];
    options.extend(copies_up.then_some("tmpcopyup"));
    tmpfs("tmpfs", path, &options, size)
}

/// The size of each of `count` scratch mounts. `None`: the sandbox has no memory limit.
pub(in crate::runtime) fn scratch_size(sandbox: &SandboxSpec, count: usize) -> Option<Tmpfs> {
    memory_limit(sandbox).map(|bytes| Tmpfs::scratch(bytes, count))
}

/// The OCI runtime resolves the destination inside the root file system, so a symbolic link cannot lead out of it.
pub(in crate::runtime) fn volume(volume: &MountedVolume) -> Result<Mount, OciSpecError> {
    let access = if volume.spec.read_only { "ro" } else { "rw" };
    mount("bind", &volume.source, &volume.spec.path, &["bind", "rprivate", access, "nosuid", "nodev"])
}

/// A read-only file of the agent.
pub(in crate::runtime) fn file(source: &Path, destination: &str) -> Result<Mount, OciSpecError> {
    mount("bind", source, destination, &["bind", "ro", "nosuid", "nodev", "noexec"])
}

/// A requested size cannot exceed the usual share of the memory limit.
fn shm_size(sandbox: &SandboxSpec, as_docker: &AsDocker) -> Option<Tmpfs> {
    let requested = as_docker.shm_bytes().map(|bytes| bytes.saturating_mul(2));
    memory_limit(sandbox).into_iter().chain(requested).min().map(Tmpfs::shm)
}

/// The memory limit, if there is one.
fn memory_limit(sandbox: &SandboxSpec) -> Option<u64> {
    Some(sandbox.memory_bytes).filter(|bytes| *bytes > 0)
}

fn tmpfs(
    source: &str,
    destination: impl Into<PathBuf>,
    options: &[&str],
    size: Option<Tmpfs>,
) -> Result<Mount, OciSpecError> {
    let size = size.map_or_else(|| vec![format!("size={DEFAULT_TMPFS_BYTES}")], |size| size.options().into());
    let options: Vec<&str> = options.iter().copied().chain(size.iter().map(String::as_str)).collect();
    mount("tmpfs", source, destination, &options)
}

fn mount(
    kind: &str,
    source: impl Into<PathBuf>,
    destination: impl Into<PathBuf>,
    options: &[&str],
) -> Result<Mount, OciSpecError> {
    let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
    MountBuilder::default().typ(kind).source(source).destination(destination).options(options).build()
}
