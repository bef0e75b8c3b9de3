//! The part of `spec.json` that describes a container of the runtime `oci`.

use std::path::PathBuf;

use sandkeeper_agent_base::overlay::Overlay;
use serde::{Deserialize, Serialize};

use super::cgroup::Group;

/// What a shim needs besides the OCI bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The OCI runtime.
    pub program: OciProgram,
    /// The root file system.
    pub overlay: Overlay,
    /// Its mount point.
    pub rootfs: PathBuf,
    /// The shim holds a shared lock on this path, which keeps the image's layers in the store.
    pub layers_lock: PathBuf,
    /// The disk that has the writable layer.
    pub disk: Option<PathBuf>,
    /// Where the shim mounts a sysfs, for a container whose user namespace does not own its network.
    pub sysfs: Option<PathBuf>,
    /// The host id of container root.
    pub root: u32,
    /// The control groups that the OCI runtime may create.
    pub other_groups: Vec<Group>,
    /// The name of the copy of this program that it runs.
    pub supervisor: String,
    /// Its first process is the supervisor, which reports the workload's start on standard error.
    pub reports_start: bool,
    /// gVisor leaves the sandbox's network alone. Only one container of a build can use it at a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// The image's stop signal.
    pub stop_signal: i32,
    /// The size at which the log is rotated, in bytes.
    pub log_bytes: u64,
    /// Set with `--show-limits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shown: Option<ShownLimits>,
    /// Set if it may run containers of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nesting: Option<Nesting>,
    /// The store's name of its image.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// That image's name with its digest.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pinned_image: String,
    /// The uppermost layers of that image, if they are unpacked in the writable layer instead of being mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unpacked_layers: Vec<PathBuf>,
    /// Set if the layers of `overlay` have placeholders, whose contents are loaded on demand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_demand: Option<OnDemand>,
    /// Why its cluster image is not loaded on demand, for users.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub whole_reason: String,
    /// The images that it mounts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_mounts: Vec<MountedImage>,
    /// The host directories that it mounts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_dirs: Vec<MountedHostDir>,
    /// Set if it has devices of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices: Option<Devices>,
    /// Set if CRIU restores it, in place of the OCI runtime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// The agent's descriptor of a mount namespace that is quicker to copy than the host's. It lasts only for the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount_namespace: Option<PathBuf>,
}

impl ContainerSpec {
    /// All layers of its image, the uppermost first.
    pub fn image_layers(&self) -> Vec<PathBuf> {
        [&self.unpacked_layers[..], &self.overlay.lower].concat()
    }
}

/// Where the contents of an image's placeholders come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnDemand {
    /// The directories of the contents. A file may move from one to a later one.
    pub contents: Vec<PathBuf>,
    /// The agent's socket, at which the shim asks for missing contents. `None`: the agent has all of them.
    pub socket: Option<PathBuf>,
}

/// An image whose files a container binds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountedImage {
    /// Its layers, the uppermost first.
    pub lower: Vec<PathBuf>,
    /// See [`ContainerSpec::layers_lock`].
    pub layers_lock: PathBuf,
    /// The empty directory on which the launcher mounts it.
    pub source: PathBuf,
}

/// A host directory that a container binds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountedHostDir {
    /// What its user calls it.
    pub name: String,
    /// The directory on offer. Its path has no links.
    pub root: PathBuf,
    /// The part of `root` that is mounted. It is not trusted.
    pub subdir: PathBuf,
    /// The directory that the launcher creates and mounts it on.
    pub source: PathBuf,
    /// This includes the mounts below it.
    pub read_only: bool,
    /// The host must have mounted all of it with `nosuid`.
    pub needs_nosuid: bool,
    /// Set if it is idmapped.
    pub ids: Option<MountIds>,
}

/// The ids of a mount, in the format of user_namespaces(7). Each line starts with the id that is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountIds {
    pub uid_map: String,
    pub gid_map: String,
}

/// What a shim does for the devices of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Devices {
    /// The container's nodes. Unless the agent is rootless, the launcher creates them at [`Self::source`].
    pub nodes: Vec<DeviceNode>,
    /// Its version 1 group of the controller `devices`, if the launcher has to create that.
    pub group: Option<PathBuf>,
    /// A hook runs as the container's root, and may read the OCI bundle.
    pub shares_bundle: bool,
    /// The supplementary groups of all its processes.
    pub groups: Vec<u32>,
    /// The hooks that run once it has ended.
    pub poststop: Vec<Hook>,
}

impl Devices {
    /// The directory of the nodes, in each launcher's own mount namespace. Container root cannot enter the agent's.
    pub const DIR: &str = "/run/sandkeeper-devices";

    /// Where the OCI runtime finds the node with this index.
    pub fn source(index: usize) -> PathBuf {
        [Self::DIR, &index.to_string()].iter().collect()
    }
}

/// A device node of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// `b`, `c` or `p`, as for mknod(1).
    pub kind: char,
    pub major: u32,
    pub minor: u32,
    /// Its permission bits.
    pub mode: u32,
    /// The host id of its owner.
    pub uid: u32,
    /// The host id of its group.
    pub gid: u32,
    /// The container may open it for reading.
    pub read: bool,
    /// The container may open it for writing.
    pub write: bool,
    /// No other container may have it at the same time.
    pub is_exclusive: bool,
}

/// A hook, as in an OCI spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    pub path: PathBuf,
    /// The first is the program's name.
    pub args: Vec<String>,
    /// Each is `NAME=VALUE`.
    pub env: Vec<String>,
    /// In seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<u32>,
}

/// How a container continues from saved memory. CRIU's files are in the sandbox's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// CRIU's path.
    pub program: PathBuf,
    /// Its arguments, without those for the launcher's own files and descriptors.
    pub arguments: Vec<String>,
    /// CRIU's name of the pipe that took the output.
    pub output: String,
    /// The inodes of the supervisor's connections to the agent that saved it.
    pub connections: Vec<u64>,
    /// The memory image on the machine volume.
    pub memory_image: PathBuf,
    /// Files of the host, each with the path at which it replaces a file of the container.
    pub files: Vec<(PathBuf, PathBuf)>,
    /// The pages are not among those files. The agent serves them, and the files, at a socket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_streamed: bool,
}

/// The size of the machine that a container sees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShownLimits {
    /// The CPUs that it runs on, in ascending order. Empty: the host's.
    pub cpus: Vec<usize>,
    /// Its memory. 0: the host's.
    pub memory_bytes: u64,
}

/// What the shim prepares for a container that may run containers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nesting {
    /// The host's files that it mounts.
    pub sources: Vec<Source>,
    /// The control groups that belong to it. The memory group comes first.
    pub groups: Vec<Group>,
    /// The mount point of a tmpfs for its user namespace and devices.
    pub scratch: PathBuf,
}

impl Nesting {
    /// The paths and minor numbers of its additional devices.
    pub const DEVICES: [(&str, u32); 2] = [("/dev/fuse", 229), ("/dev/net/tun", 200)];
    /// Their major number.
    pub const DEVICE_MAJOR: u32 = 10;

    /// Where the OCI runtime finds its user namespace.
    pub fn user_namespace(&self) -> PathBuf {
        self.scratch.join("user")
    }

    /// Where the OCI runtime finds one of [`Self::DEVICES`].
    pub fn device(&self, minor: u32) -> PathBuf {
        self.scratch.join(minor.to_string())
    }
}

/// A layer, or the source of a bind mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// Its path on the host.
    pub path: PathBuf,
    /// The container cannot make it writable.
    pub read_only: bool,
    /// Its files are stored with the ids that the container sees.
    pub idmapped: bool,
}

/// An OCI runtime.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OciProgram {
    /// Its absolute path.
    pub path: PathBuf,
    /// Which options it takes.
    pub flavor: Flavor,
}

/// The families of OCI runtimes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Flavor {
    /// crun, which leaves control groups to the shim and accepts a compiled seccomp filter.
    Crun,
    /// gVisor, which leaves control groups to the shim.
    Runsc,
    /// runc, or any program with its command line. It puts the container into its control groups.
    Runc,
}
