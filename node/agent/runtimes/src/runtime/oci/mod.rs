//! The runtime `oci`: containers without a daemon (`docs/develop/decisions/062-containers-without-a-daemon.md`).
//!
//! ```text
//! DATA/sandboxes/<sandbox_id>/   the OCI bundle: config.json, first.json, and the OCI runtime's state/
//! DATA/work/<sandbox_id>/        the writable layer
//! DATA/layers/                   the writable layers that outlast their generation
//! DATA/images/                   the image store
//! DATA/contents.sock             where shims ask for the files of images that are loaded on demand
//! DATA/builds/                   the step cache of builds
//! DATA/supervisors/              the copies of this program that containers run
//! ```
//! This module prepares a container, and its shim starts it. From then on it is a [`super::child_workload`].

mod affinity;
mod build;
mod bundle;
mod commit;
mod connect;
mod create;
mod devices;
mod freezer_lock;
mod host;
mod host_mounts;
mod image_mounts;
mod layer;
mod memory;
mod nested_data;
mod nesting;
mod runner;
mod short_mounts;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use nix::sys::resource::{Resource, getrlimit};
use oci_spec::runtime::LinuxSeccomp;
use parking_lot::Mutex;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::host_dirs::{self, HostDir, Offer};
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::userns::{IdMap, is_rootless};
use sandkeeper_agent_images::{Images, Slots};
use sandkeeper_agent_settings::{AgentConfig, OciConfig, credential_paths};
use sandkeeper_agent_shim::container::{Flavor, OciProgram, check_host};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::{ImageStats, OfferedDevices};
use sandkeeper_vocabulary::capabilities::RESIZE;
use tokio::sync::{Semaphore, watch};

pub(super) use self::connect::{connect, dial_loopback};
pub(super) use self::freezer_lock::FreezerLock;
pub use self::host::{ContainerSupport, check_containers};
pub use self::memory::{CRIU_ADVICE, check_criu};
pub use self::runner::RunnersSpec;
pub use self::runner::{Clock, Completed, Delay, Measured, Outputs, Runner, Runners, Sink};
use super::RuntimeFault;
use super::child_workload::Shims;
use super::container::cgroup_lock::CgroupLock;
use super::container::spec::Host;
use super::container::supervisor::program::Copies;
use super::container::{class_of, seccomp};

/// The most containers that are set up at once, for each CPU. More would only contend for the kernel's locks.
const STARTS_PER_CPU: usize = 8;

/// What an agent needs to start containers.
#[derive(Debug)]
pub(super) struct Containers {
    shims: Arc<Shims>,
    config: OciConfig,
    pub(super) images: Images,
    build_cache: Arc<sandkeeper_builder::Cache>,
    build_slots: Slots,
    /// The running builds, by sandbox id.
    build_disks: Mutex<BTreeMap<String, Arc<build::BuildDisk>>>,
    /// The OCI runtime of each class.
    programs: BTreeMap<String, OciProgram>,
    supervisors: Arc<Copies>,
    ids: IdMap,
    host: Host,
    host_dirs: Vec<Offer>,
    /// `None`: it offers no kinds of devices.
    devices: Option<devices::Devices>,
    /// The agent's control group, relative to the root of each hierarchy.
    own_group: Option<PathBuf>,
    seccomp: LinuxSeccomp,
    /// That profile in base64, as crun has compiled it for the first container. Compiling takes longer than a start.
    compiled_seccomp: OnceLock<String>,
    starts: Semaphore,
    max_starts: usize,
    /// For the starts whose image has data of nested containers.
    unpacking_starts: Semaphore,
    short_mounts: short_mounts::ShortMounts,
    cgroup_lock: CgroupLock,
    affinities: affinity::Affinities,
    /// `None`: it may not save memory.
    saver: Option<memory::Saver>,
}

impl Containers {
    /// Checks the host, and opens the image store.
    pub(super) async fn open(
        agent: &AgentConfig,
        mut config: OciConfig,
        shims: Arc<Shims>,
    ) -> Result<Self, RuntimeFault> {
        let guards = &shims.guards;
        let ids = IdMap::new(config.userns);
        if is_rootless() {
            // Only root can raise a hard limit.
            let hard = |resource| getrlimit(resource).map_or(u64::MAX, |(_, hard)| hard);
            config.open_files = config.open_files.min(hard(Resource::RLIMIT_NOFILE));
            config.processes = config.processes.min(hard(Resource::RLIMIT_NPROC));
        }
        if config.allow_nesting && !guards.networks.can_filter() {
            let reason = "--allow-nesting needs nft to filter the packets of sandboxes; install nftables";
            return Err(RuntimeFault::Containers(reason.to_owned()));
        }
        let offered = config.host_dirs.clone();
        let private = [vec![guards.data_dir.clone()], credential_paths(&agent.tls)].concat();
        let host_dirs = blocking(move || host_dirs::check(&offered, ids, &private))
            .await
            .map_err(|problem| RuntimeFault::Containers(problem.reason))?;
        let classes = config.classes.clone();
        let found = Arc::clone(&shims);
        let checked = blocking(move || {
            let programs = host::find_programs(&classes, ids).map_err(|problem| problem.reason)?;
            check_host(&found.guards.data_dir).map_err(|error| error.to_string())?;
            host::prepare_apparmor();
            Ok((programs, Host::find(), found.hierarchy.own_group(), CgroupLock::find(&found.hierarchy)))
        });
        let (programs, host, own_group, cgroup_lock) = checked.await.map_err(RuntimeFault::Containers)?;
        for limitation in ContainerSupport::new(ids, own_group.is_some()).limitations() {
            tracing::warn!("{limitation}");
        }
        if config.allow_nesting && own_group.is_none() {
            tracing::warn!(
                "Nesting sandboxes get user namespaces and mounts, but no control groups, without which Docker does \
                 not start. These need root, or cgroup v2 with delegation."
            );
        }
        let saver =
            if config.allow_save_memory { Some(memory::Saver::open(&shims, ids).await?) } else { None };
        let images = Images::local(&guards.data_dir, config.images.clone(), ids, agent.volumes.disk_reserve);
        images.sweep().await?;
        let data_dir = guards.data_dir.clone();
        let build_cache = Arc::new(blocking(move || build::open_cache(&data_dir)).await?);
        images.share_disk_with(&build_cache);
        let max_starts = STARTS_PER_CPU * std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            devices: devices::Devices::open(agent, &shims).await,
            build_cache,
            build_slots: build::slots(),
            build_disks: Mutex::default(),
            supervisors: Arc::new(Copies::new(&guards.data_dir, guards.program(), &guards.boot_id)),
            seccomp: seccomp::profile(config.allow_socketcall)
                .expect("the profile is complete: a test builds it"),
            compiled_seccomp: OnceLock::new(),
            short_mounts: short_mounts::ShortMounts::default(),
            starts: Semaphore::new(max_starts),
            max_starts,
            unpacking_starts: Semaphore::new(max_starts),
            shims,
            config,
            images,
            programs,
            ids,
            host,
            host_dirs,
            own_group,
            cgroup_lock,
            affinities: affinity::Affinities::default(),
            saver,
        })
    }

    /// See [`super::Resources::features`].
    pub(super) fn features(&self) -> Vec<String> {
        let resize = self.own_group.is_some().then(|| RESIZE.to_owned());
        resize.into_iter().chain(self.saver.iter().flat_map(memory::Saver::features)).collect()
    }

    /// See [`super::Resources::host_dirs`].
    pub(super) fn host_dirs(&self) -> Vec<HostDir> {
        self.host_dirs.iter().map(|offer| offer.dir.clone()).collect()
    }

    /// See [`super::Resources::devices`].
    pub(super) fn devices(&self) -> Option<watch::Receiver<OfferedDevices>> {
        self.devices.as_ref().map(|devices| devices.offered.clone())
    }

    /// Rejects a sandbox of an unknown runtime class, or one with an option that this agent cannot enforce.
    pub(super) fn admit(&self, spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        class_of(spec, &self.programs)?;
        host_mounts::requests(&self.host_dirs, spec)?;
        self.admit_devices(spec)?;
        if spec.saves_memory() {
            self.admit_saving(spec)?;
        }
        if spec.nesting() { self.admit_nesting(spec) } else { Ok(()) }
    }

    /// Whether the sandbox runs under gVisor with gVisor's network stack, whose loopback interface the host cannot see.
    pub(super) fn has_own_stack(&self, spec: &SandboxSpec) -> bool {
        spec.network != NetworkMode::Host
            && class_of(spec, &self.programs).is_ok_and(|program| program.flavor == Flavor::Runsc)
    }

    /// How much of a container's cluster image this agent has. `None`: an earlier release has started it.
    pub(super) async fn image_stats(&self, sandbox: &SandboxSpec) -> Option<ImageStats> {
        let dir = self.shims.guards.dir(&sandbox.sandbox_id);
        let container = blocking(move || dir.read_spec()).await.ok()??.container?;
        if container.on_demand.is_some() {
            return Some(
                self.images.stats(&sandbox.sandbox_id, &sandbox.namespace, container.layers_lock).await,
            );
        }
        let whole_reason = Some(container.whole_reason).filter(|reason| !reason.is_empty())?;
        Some(ImageStats { whole_reason, ..ImageStats::default() })
    }

    /// Removes unused image content, and the copies of this program that no container runs.
    pub(super) async fn sweep(&self) -> Result<(), RuntimeFault> {
        let copies = Arc::clone(&self.supervisors);
        let shims = Arc::clone(&self.shims);
        let removed = blocking(move || {
            if copies.others().is_empty() {
                return Ok(());
            }
            let specs = shims.guards.living().into_iter().map(|id| shims.guards.dir(&id).read_spec());
            // A container whose record cannot be read may use any copy.
            let Ok(specs) = specs.collect::<Result<Vec<_>, _>>() else { return Ok(()) };
            copies.remove_unused(
                &specs.into_iter().filter_map(|spec| Some(spec?.container?.supervisor)).collect(),
            )
        });
        removed.await?;
        self.trim_build_cache().await;
        Ok(self.images.sweep().await?)
    }
}
