//! The mounts of a container. Pure.

use std::path::{Path, PathBuf};

use oci_spec::OciSpecError;
use oci_spec::runtime::{Mount, MountBuilder, get_default_mounts};

use super::user::User;
use crate::runtime::volumes::MountedVolume;
use crate::spec::{NetworkMode, SandboxSpec};
use crate::userns::IdMap;

/// The size of a memory-backed file system of a sandbox that has no memory limit.
const DEFAULT_TMPFS_BYTES: u64 = 1 << 30;

/// The kernel's file systems: `/proc`, `/dev`, `/sys` and those inside them.
pub(super) fn standard(sandbox: &SandboxSpec, ids: IdMap) -> Result<Vec<Mount>, OciSpecError> {
    let adapt = |default: Mount| match default.destination().to_str() {
        Some("/dev/shm") => {
            mount("tmpfs", "shm", "/dev/shm", &["nosuid", "noexec", "nodev", "mode=1777", &size(sandbox)])
        }
        // Only the owner of a network namespace may mount sysfs.
        Some("/sys") if ids == IdMap::Shifted && sandbox.network == NetworkMode::Host => {
            mount("bind", "/sys", "/sys", &["rbind", "rprivate", "ro", "nosuid", "noexec", "nodev"])
        }
        _ => Ok(default),
    };
    get_default_mounts().into_iter().map(adapt).collect()
}

/// Keeps a `VOLUME` path writable under a read-only root. `copies_up`: the runtime can fill it with the image's files.
pub(super) fn scratch(
    path: &Path,
    sandbox: &SandboxSpec,
    user: &User,
    copies_up: bool,
) -> Result<Mount, OciSpecError> {
    let (size, uid, gid) = (size(sandbox), format!("uid={}", user.uid), format!("gid={}", user.gid));
    let mut options = vec!["nosuid", "nodev", &size, &uid, &gid];
    options.extend(copies_up.then_some("tmpcopyup"));
    mount("tmpfs", "tmpfs", path, &options)
}

/// The OCI runtime resolves the destination inside the root file system, so a symbolic link cannot lead out of it.
pub(super) fn volume(volume: &MountedVolume) -> Result<Mount, OciSpecError> {
    let access = if volume.spec.read_only { "ro" } else { "rw" };
    mount("bind", &volume.source, &volume.spec.path, &["bind", "rprivate", access, "nosuid", "nodev"])
}

/// A read-only file of the agent.
pub(super) fn file(source: &Path, destination: &str) -> Result<Mount, OciSpecError> {
    mount("bind", source, destination, &["bind", "ro", "nosuid", "nodev", "noexec"])
}

/// The size option of a tmpfs. Its contents count towards the memory limit.
fn size(sandbox: &SandboxSpec) -> String {
    format!("size={}", if sandbox.memory_bytes > 0 { sandbox.memory_bytes } else { DEFAULT_TMPFS_BYTES })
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
