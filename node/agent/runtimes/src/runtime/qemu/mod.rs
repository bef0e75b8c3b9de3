//! The runtime `qemu`: each sandbox is a virtual machine, whose runner ([`sandkeeper_vm::runner`]) is the workload of a
//! shim.
//!
//! ```text
//! DATA/sandboxes/<sandbox_id>/   what [`super::child_workload`] describes, the runner's files, and a link to the root image
//! DATA/work/<sandbox_id>/        the machine's files ([`machine_files`]), unless it has a machine volume
//! DATA/vm/                       the initramfs, the program disk, and the result of the KVM probe
//! ```
//! The runner saves and restores memory by itself, and records how far it got. An agent that dies in the middle of
//! either therefore has nothing to complete.

mod create;
mod guest;
mod host;
mod machine_files;

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::logs::Clock;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec, VolumeKind};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::{Images, RootImages};
use sandkeeper_agent_settings::{AgentConfig, QEMU_CLASS, QemuConfig};
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::SandboxStats;
use sandkeeper_vm::client::{self, Client};
use tokio::sync::mpsc;
use tokio::time::timeout;

use self::host::Host;
pub use self::host::missing_for_qemu;
use super::child_workload::{self, Shims};
use super::container::RUNTIME_CLASS;
use super::exec::ExecError;
use super::shim_client::{self, Guards, Swept};
use super::supervisor::{Channel, OomKills, cannot_reach};
use super::{
    CreateError, Exited, Footprint, Lifecycle, LogError, Measurement, Recovered, Resources, RuntimeFault,
    SandboxVolumes, Suspension, Tasks, images, stats,
};
use crate::duplex::Duplex;

/// How long a guest with volumes has to write its changes before it is asked to stop.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The runtime of one agent.
#[derive(Debug)]
pub struct QemuRuntime {
    shims: Arc<Shims>,
    config: QemuConfig,
    host: Arc<Host>,
    images: Images,
    root_images: RootImages,
}

impl QemuRuntime {
    /// Checks the host, prepares the boot files, and opens the image store.
    pub async fn open(
        agent: &AgentConfig,
        config: QemuConfig,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        let checked = config.clone();
        if let Some(missing) = blocking(move || missing_for_qemu(&checked, None)).await {
            return Err(RuntimeFault::VirtualMachines(missing));
        }
        let shims = Shims::open(agent, None, exits).await?;
        if !shims.namespaces {
            return Err(RuntimeFault::VirtualMachines("the qemu runtime needs namespaces".to_owned()));
        }
        let checked = shims.guards.networks.check_virtual_machines();
        checked.map_err(|error| RuntimeFault::VirtualMachines(error.to_string()))?;
        let settings = config.clone();
        let data_dir = shims.guards.data_dir.clone();
        let ids = IdMap::Identity;
        let reserve = agent.volumes.disk_reserve;
        let images = if blocking(move || host::uses_containerd(&settings, &data_dir)).await? {
            Images::of_agent(
                images::connect(&config.containerd_address).await?,
                config.images.clone(),
                ids,
                reserve,
            )
        } else {
            Images::local(&shims.guards.data_dir, config.images.clone(), ids, reserve)
        };
        images.sweep().await?;
        let root_images = images.root_images(&shims.guards.data_dir).await;
        let root_images = root_images.map_err(|error| RuntimeFault::VirtualMachines(error.to_string()))?;
        let settings = config.clone();
        let builder = root_images.tool().to_owned();
        let program = shims.guards.program().to_owned();
        let cache = shims.guards.data_dir.join("vm");
        let host = blocking(move || Host::prepare(&settings, &program, &cache, &builder)).await;
        let host = Arc::new(host.map_err(|problem| RuntimeFault::VirtualMachines(problem.reason))?);

        let shims = shims.begin();
        // The volumes belong to `shims`, so a strong reference in their hook would be a cycle.
        let weak = Arc::downgrade(&shims);
        shims.volumes.on_checkpoint(move |sandbox_id| {
            let client = weak.upgrade().map(|shims| runner(&shims, &sandbox_id));
            async move {
                if let Some(client) = client {
                    sync(&client, &sandbox_id).await;
                }
            }
        });
        Ok(Self { shims, config, host, images, root_images })
    }

    /// Makes a guest write its changes to its volumes, because killing QEMU would lose them.
    async fn sync_before_stop(&self, sandbox_id: &str) {
        let client = runner(&self.shims, sandbox_id);
        if self.shims.volumes.are_held_by(sandbox_id)
            && timeout(SYNC_TIMEOUT, sync(&client, sandbox_id)).await.is_err()
        {
            tracing::warn!(sandbox_id, "the guest did not sync its disks within {SYNC_TIMEOUT:?}");
        }
    }

    /// Connects to a port on the guest's loopback interface.
    async fn dial_loopback(&self, sandbox_id: &str, port: u16) -> io::Result<Duplex> {
        match runner(&self.shims, sandbox_id).tcp(port).await {
            Ok(stream) => Ok(Duplex::Unix(stream)),
            Err(error) if error.is_full() => Err(io::Error::new(io::ErrorKind::QuotaExceeded, error)),
            Err(client::Error::Refused(reason)) => {
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// The directory with a running machine's files.
    fn machine_dir(&self, sandbox: &SandboxSpec) -> Option<PathBuf> {
        match sandbox.volume(VolumeKind::Machine) {
            Some(volume) => self.shims.volumes.manager()?.mounted_at(&volume.volume_id, volume.attachment),
            None => Some(self.shims.work(&sandbox.sandbox_id)),
        }
    }
}

/// The client of a sandbox's runner.
fn runner(shims: &Shims, sandbox_id: &str) -> Client {
    Client::new(shims.guards.dir(sandbox_id).path().to_owned())
}

/// After a failure, the disks are as after a power cut.
async fn sync(client: &Client, sandbox_id: &str) {
    match client.sync().await {
        Ok(()) | Err(client::Error::Gone) => {}
        Err(error) => tracing::warn!(sandbox_id, %error, "the guest did not sync its disks"),
    }
}

/// Rejects what no virtual machine can do.
fn admit(spec: &SandboxSpec) -> Result<(), SpecRefusal> {
    if spec.image.is_empty() {
        return Err("the qemu runtime requires an image; set --image".into());
    }
    if let Some(class) = spec.labels.get(RUNTIME_CLASS).filter(|class| *class != QEMU_CLASS) {
        return Err(format!("this agent has no runtime class {class:?} (available: {QEMU_CLASS})").into());
    }
    if spec.network == NetworkMode::Host {
        return Err("a virtual machine cannot share the host's network; use --network bridge or none".into());
    }
    if guest::ram_bytes(spec) < guest::MIN_RAM_BYTES {
        let least = guest::MIN_RAM_BYTES >> 20;
        return Err(format!("a virtual machine needs at least {least} MiB of memory; raise --memory").into());
    }
    if spec.restore.is_some() && spec.volume(VolumeKind::Machine).is_none() {
        return Err("saved memory cannot be restored without a machine volume".into());
    }
    super::validate_command(spec)
}

impl Resources for QemuRuntime {
    fn features(&self) -> Vec<String> {
        let accelerator = self.host.booted.machine.accelerator().name().to_owned();
        let restored = self.host.restored.iter().map(|kind| kind.feature.clone());
        [accelerator].into_iter().chain(restored).chain(self.shims.features()).collect()
    }

    fn guards(&self) -> Option<&Guards> {
        Some(&self.shims.guards)
    }

    fn volumes(&self) -> &SandboxVolumes {
        &self.shims.volumes
    }

    fn images(&self) -> Option<Images> {
        Some(self.images.clone())
    }
}

#[async_trait]
impl Lifecycle for QemuRuntime {
    fn admit(&self, spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        admit(spec)?;
        self.shims.volumes.admit_vm(spec)
    }

    async fn recover(&self) -> Result<Vec<Recovered>, RuntimeFault> {
        child_workload::recover(&self.shims).await
    }

    fn announce(&self, sandbox: &SandboxSpec) {
        self.shims.waiting.announce(sandbox);
    }

    async fn create(&self, order: Order) -> Result<(), CreateError> {
        let id = order.spec.sandbox_id.clone();
        let _entry = self.shims.waiting.enter(&order.spec);
        self.shims.guards.claims.during_create(&id, Box::pin(create::create(self, order))).await
    }

    fn give_up(&self, sandbox_id: &str) {
        self.shims.waiting.give_up(sandbox_id);
    }

    fn waits_for(&self, sandbox_id: &str) -> Option<String> {
        let Shims { volumes, waiting, .. } = &*self.shims;
        let download = images::waits_for(volumes, waiting, &self.images, sandbox_id);
        download.or_else(|| waiting.step(sandbox_id).map(str::to_owned))
    }

    async fn resize(&self, sandbox: &SandboxSpec) -> Result<(), RuntimeFault> {
        child_workload::resize(&self.shims, sandbox, guest::host_memory_bytes(sandbox)).await
    }

    async fn adopt(&self, sandbox_id: &str, cluster_id: &str) -> Result<(), RuntimeFault> {
        child_workload::label(&self.shims, sandbox_id, cluster_id).await
    }

    async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        self.sync_before_stop(sandbox_id).await;
        self.shims.guards.end(sandbox_id, grace).await
    }

    async fn discard_files(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.shims.discard_files(sandbox_id).await
    }

    async fn remove(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        self.sync_before_stop(sandbox_id).await;
        child_workload::remove(&self.shims, sandbox_id, grace).await
    }

    async fn sweep(&self) -> Result<Swept, RuntimeFault> {
        let swept = shim_client::sweep(&self.shims).await?;
        self.images.sweep().await?;
        Ok(swept)
    }

    async fn release(&self) {
        self.shims.release().await;
    }
}

#[async_trait]
impl Suspension for QemuRuntime {
    fn can_freeze(&self) -> bool {
        true
    }

    async fn set_frozen(&self, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
        let client = runner(&self.shims, sandbox_id);
        let change = async {
            match if frozen { client.pause().await } else { client.resume().await } {
                Err(client::Error::Gone) if !frozen => Ok(()),
                changed => changed.map_err(|error| RuntimeFault::processes(sandbox_id, &error)),
            }
        };
        self.shims.guards.set_frozen(sandbox_id, frozen, change).await
    }

    async fn save(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        // Without `spec.json`, recovery after a power cut would remove the directory with the key.
        let spec = self.shims.guards.dir(sandbox_id).spec();
        let parent = self.shims.guards.data_dir.join("sandboxes");
        blocking(move || {
            File::open(&spec).and_then(|file| file.sync_all()).map_err(FileFault::of("fsync", &spec))?;
            files::sync_dir(&parent)
        })
        .await?;
        // The key reaches the leader with the exit, from the runner's record.
        runner(&self.shims, sandbox_id)
            .save()
            .await
            .map(drop)
            .map_err(|error| RuntimeFault::processes(sandbox_id, &error))
    }
}

#[async_trait]
impl Tasks for QemuRuntime {
    async fn connect(&self, sandbox_id: &str) -> Result<Option<Channel>, ExecError> {
        let handle = self.shims.guards.handle(sandbox_id).ok_or(ExecError::NotRunning)?;
        let socket = match runner(&self.shims, sandbox_id).task().await {
            Ok(stream) => stream.into_std(),
            Err(client::Error::Gone) => return Err(ExecError::NotRunning),
            Err(error) if error.is_full() => return Err(ExecError::TooMany(error.to_string())),
            Err(error) => Err(io::Error::other(error)),
        };
        let socket = socket.map_err(|error| cannot_reach(&error))?;
        Channel::direct(socket, handle.liveness(), OomKills::in_guest()).map(Some)
    }

    async fn dial(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<Duplex> {
        if sandbox.network == NetworkMode::None {
            return self.dial_loopback(&sandbox.sandbox_id, port).await;
        }
        self.shims.guards.networks.dial(sandbox, port).await.map(Duplex::Tcp)
    }

    async fn dial_inside(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<Duplex> {
        match self.dial_loopback(&sandbox.sandbox_id, port).await {
            Err(_) if sandbox.network == NetworkMode::Bridge => self.dial(sandbox, port).await,
            dialled => dialled,
        }
    }

    fn log(&self, sandbox_id: &str) -> Result<PathBuf, LogError> {
        Ok(self.shims.guards.log(sandbox_id))
    }

    fn log_clock(&self, _sandbox_id: &str) -> Option<Arc<Clock>> {
        Some(Arc::clone(&self.shims.clock))
    }
}

#[async_trait]
impl Measurement for QemuRuntime {
    async fn stats(&self, sandbox: &SandboxSpec) -> Result<SandboxStats, ExecError> {
        let subject = self.shims.subject(&sandbox.sandbox_id).await?;
        let disks = async {
            let dir = self.machine_dir(sandbox);
            let scratch = blocking(move || machine_files::scratch_usage(&dir?)).await;
            scratch.into_iter().chain(stats::volumes(&self.shims.volumes, sandbox).await).collect()
        };
        // The control groups include QEMU's own memory, and know nothing of the guest's processes.
        let measured = stats::measure(sandbox, subject, disks).await?;
        let memory_limit_bytes = Some(guest::host_memory_bytes(sandbox));
        Ok(SandboxStats { memory_limit_bytes, tasks: None, oom_kills: None, ..measured })
    }

    async fn counters(&self, sandbox_id: &str) -> Option<stats::Counters> {
        stats::Counters::find(sandbox_id, self.shims.subject(sandbox_id).await.ok()?).await
    }

    fn hierarchy(&self) -> Option<&Hierarchy> {
        Some(&self.shims.hierarchy)
    }

    fn reserved_memory(&self, sandbox: &SandboxSpec) -> u64 {
        guest::host_memory_bytes(sandbox)
    }

    async fn footprint(&self, sandbox_id: &str) -> Footprint {
        self.shims.footprint(sandbox_id, Vec::new()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_specs_are_rejected() {
        let valid =
            SandboxSpec { image: "busybox".into(), network: NetworkMode::Bridge, ..SandboxSpec::default() };
        let class = |name: &str| [(RUNTIME_CLASS.to_owned(), name.to_owned())].into();
        assert_eq!(admit(&valid), Ok(()));
        assert_eq!(
            admit(&SandboxSpec { memory_bytes: 128 << 20, labels: class("qemu"), ..valid.clone() }),
            Ok(())
        );
        for (spec, expected) in [
            (SandboxSpec { image: String::new(), ..valid.clone() }, "set --image"),
            (SandboxSpec { labels: class("runc"), ..valid.clone() }, "no runtime class \"runc\""),
            (SandboxSpec { network: NetworkMode::Host, ..valid.clone() }, "--network bridge"),
            (SandboxSpec { memory_bytes: 127 << 20, ..valid.clone() }, "at least 128 MiB"),
            (SandboxSpec { working_dir: "relative".into(), ..valid.clone() }, "absolute"),
        ] {
            let reason = admit(&spec).unwrap_err().reason;
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
