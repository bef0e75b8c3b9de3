//! Saves and restores containers with CRIU (`docs/develop/decisions/079-saved-containers.md`).
//!
//! ```text
//! MACHINE VOLUME/root/         the writable layer, unless the container has a disk
//! MACHINE VOLUME/supervisor/   the copy of the supervisor that its processes have mapped
//! MACHINE VOLUME/memory.img    while it is saved: CRIU's files and a [`Manifest`], archived and encrypted
//! ```
//! A save leaves the container frozen and whole until the image is durable, and only then kills it. A restore is a start
//! in which the shim runs CRIU in place of the OCI runtime.

mod criu;
mod dump;
#[cfg(test)]
mod golden;
mod image;
mod mounts;
mod restore;
mod save;
mod sockets;
mod streaming;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_shim::SandboxDir;
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_agent_shim::container::Flavor;
use sandkeeper_async::blocking;
use sandkeeper_vocabulary::capabilities::{MACHINE_PREFIX, SAVE_MEMORY};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

pub use self::criu::{CRIU_ADVICE, check_criu};
pub(super) use self::restore::{Delivery, OciSpec, cause_of_failure};
pub(super) use self::sockets::{disable_multipath, in_network_of};
pub(super) use self::streaming::Server;
use super::Containers;
use crate::runtime::RuntimeFault;
use crate::runtime::child_workload::Shims;
use crate::runtime::container::class_of;

const SUPERVISOR: &str = "supervisor";
const MEMORY_IMAGE: &str = "memory.img";
/// The [`Manifest::version`] that this release writes, and the only one that it can restore.
const MANIFEST_VERSION: u32 = 1;
/// The name of the [`Manifest`] among CRIU's files.
const MANIFEST: &str = "sandkeeper.json";
/// The most saves and restores at once, for each CPU. See [`Saver::permits`].
const SAVES_PER_CPU: usize = 2;
/// Marks the directory of a container that can be saved.
const SAVEABLE: &str = "saveable";
/// The files that name a sandbox, in `/etc` and in its directory.
const IDENTITY: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

/// What a restore needs to know about the container that was saved. This is a stored format.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Manifest {
    version: u32,
    /// CRIU's name of the pipe that took its output.
    output: String,
    /// The inodes of the supervisor's connections to the agent.
    connections: Vec<u64>,
    /// The mounts that came from its host.
    mounts: Vec<mounts::External>,
    /// The contents that its agent gave to the files of [`IDENTITY`].
    identity: BTreeMap<String, String>,
    /// Its processes may have our AppArmor profile, which CRIU would require of the next host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    apparmor: bool,
}

impl Manifest {
    /// Checks the version first, because another version may have other fields.
    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let manifest: serde_json::Value = serde_json::from_slice(bytes)?;
        let version = &manifest["version"];
        if *version != MANIFEST_VERSION {
            let reason = format!(
                "its format has version {version}, which this agent does not support; upgrade the agent"
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        Ok(serde_json::from_value(manifest)?)
    }
}

/// The host's support for saving memory with CRIU, as detected by an agent with `--allow-save-memory`.
#[derive(Debug)]
pub(super) struct Saver {
    criu: PathBuf,
    /// Names this host's CPU features and version of control groups. Only an agent that declares the same feature can
    /// restore what this one saves.
    machine_feature: String,
    /// Bounds the saves and the restores, each of which keeps a CPU and the disk busy.
    permits: Arc<Semaphore>,
}

impl Saver {
    /// Checks the host by a save and a restore.
    pub(super) async fn open(shims: &Shims, ids: IdMap) -> Result<Self, RuntimeFault> {
        let refused = |why: &str| RuntimeFault::Containers(format!("--allow-save-memory {why}"));
        if ids != IdMap::Identity {
            return Err(refused("needs root, and cannot be combined with --userns"));
        }
        if shims.volumes.manager().is_none() || !shims.hierarchy.has_freezer() {
            return Err(refused("needs volumes and the cgroup freezer; run `sandkeeper doctor`"));
        }
        let cgroup_version = if matches!(shims.hierarchy, Hierarchy::V2(_)) { "cgroup2" } else { "cgroup1" };
        let probed = blocking(|| criu::probe().map(|criu| (criu, criu::cpu_name()))).await;
        let (criu, cpu) = probed.map_err(|why| refused(&format!("does not work: {why}; {CRIU_ADVICE}")))?;
        let copies = SAVES_PER_CPU * std::thread::available_parallelism().map_or(1, usize::from);
        let machine_feature = format!("{MACHINE_PREFIX}criu,{cpu},{cgroup_version}");
        Ok(Self { criu, machine_feature, permits: Arc::new(Semaphore::new(copies)) })
    }

    pub(super) fn features(&self) -> [String; 2] {
        [SAVE_MEMORY.to_owned(), self.machine_feature.clone()]
    }
}

/// Whether the container in this directory can be saved. Blocks.
pub(super) fn is_saveable(dir: &SandboxDir) -> bool {
    dir.path().join(SAVEABLE).exists()
}

impl Containers {
    fn saver(&self) -> Result<&Saver, SpecRefusal> {
        self.saver
            .as_ref()
            .ok_or_else(|| "saving memory needs an agent that was started with --allow-save-memory".into())
    }

    /// Checks that the data directory can take this many more bytes. The check blocks.
    fn space_check(&self) -> impl Fn(u64) -> io::Result<()> + Send + Sync + use<> {
        let store = self.images.for_builds();
        move |bytes| store.as_ref().map_or(Ok(()), |store| store.check_space_for_copy(bytes))
    }

    /// Rejects a sandbox that this agent could not save.
    pub(super) fn admit_saving(&self, sandbox: &SandboxSpec) -> Result<(), SpecRefusal> {
        self.saver()?;
        if sandbox.network == NetworkMode::Host {
            return Err(
                "--save-memory cannot be combined with the host's network; use --network bridge".into()
            );
        }
        if class_of(sandbox, &self.programs)?.flavor == Flavor::Runsc {
            return Err(
                "--save-memory does not work under gVisor; use a runtime class with crun or runc".into()
            );
        }
        Ok(())
    }
}
