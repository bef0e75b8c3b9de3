//! The runtimes `process` and `oci`: sandboxes that the agent starts on the host's kernel, each under a shim
//! ([`sandkeeper_agent_shim`]). They differ only in how a sandbox starts and how its supervisor is reached, so one agent can have both.
//!
//! [`super::child_workload`] describes the directories. A process sandbox adds `supervisor.sock`.

mod freeze;
mod process;
pub mod self_test;
mod stats;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::host_dirs::HostDir;
use sandkeeper_agent_base::logs::Clock;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_images::Images;
use sandkeeper_agent_settings::{AgentConfig, OciConfig, ProcessConfig};
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_async::blocking;
use sandkeeper_builder::Log;
use sandkeeper_proto::v1::{
    BuildResult, BuildTask, LayerCommitTask, OfferedDevices, SandboxStats, TaskResult,
};
use tokio::sync::{mpsc, watch};

use super::child_workload::{self, Shims};
use super::exec::{Exec, ExecError, FilesTask};
use super::oci::{self, Containers};
use super::shim_client::{self, Guards, Swept};
use super::stats::{Counters, Subject};
use super::supervisor::Channel;
use super::{
    CreateError, Exited, Footprint, JobError, KeptLayers, Lifecycle, LogError, Measurement, Recovered,
    Resources, RuntimeFault, SandboxVolumes, Suspension, Tasks, images,
};
use crate::duplex::Duplex;

/// The runtime of one agent.
#[derive(Debug)]
pub struct NativeRuntime {
    pub(super) shims: Arc<Shims>,
    /// `None`: it runs no sandboxes without an image.
    processes: Option<ProcessConfig>,
    /// `None`: it runs no images.
    containers: Option<Arc<Containers>>,
}

/// How a sandbox is run.
enum Kind<'a> {
    Process(&'a ProcessConfig),
    Container(&'a Containers),
}

impl NativeRuntime {
    /// Creates the directories, and finds out what this host allows.
    pub async fn open(
        agent: &AgentConfig,
        config: ProcessConfig,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        let shims = Shims::open(agent, config.shim_program.clone(), exits).await?.begin();
        Ok(Self { shims, processes: Some(config), containers: None })
    }

    /// Like [`Self::open`], for an agent that runs images.
    pub async fn with_containers(
        agent: &AgentConfig,
        config: OciConfig,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        let shims = Shims::open(agent, config.shim_program.clone(), exits).await?.begin();
        let processes = config.host_programs.clone();
        let containers = Containers::open(agent, config, Arc::clone(&shims)).await;
        if containers.is_err() {
            shims.release().await;
        }
        Ok(Self { shims, processes, containers: Some(Arc::new(containers?)) })
    }

    fn kind(&self, spec: &SandboxSpec) -> Result<Kind<'_>, SpecRefusal> {
        match (&self.containers, &self.processes) {
            (Some(containers), _) if !spec.image.is_empty() => Ok(Kind::Container(containers)),
            (_, Some(config)) => Ok(Kind::Process(config)),
            (_, None) => Err("the oci runtime requires an image; set --image".into()),
        }
    }
}

impl Resources for NativeRuntime {
    fn features(&self) -> Vec<String> {
        let of_containers = self.containers.iter().flat_map(|containers| containers.features());
        of_containers.chain(self.shims.features()).collect()
    }

    fn host_dirs(&self) -> Vec<HostDir> {
        self.containers.as_ref().map_or_default(|containers| containers.host_dirs())
    }

    fn devices(&self) -> Option<watch::Receiver<OfferedDevices>> {
        self.containers.as_ref()?.devices()
    }

    fn guards(&self) -> Option<&Guards> {
        Some(&self.shims.guards)
    }

    fn volumes(&self) -> &SandboxVolumes {
        &self.shims.volumes
    }

    fn images(&self) -> Option<Images> {
        self.containers.as_ref().map(|containers| containers.images.clone())
    }

    fn layers(&self) -> Option<Arc<KeptLayers>> {
        self.containers.as_ref().map(|_| Arc::clone(&self.shims.layers))
    }

    fn directory(&self, sandbox_id: &str) -> Option<PathBuf> {
        Some(self.shims.guards.dir(sandbox_id).path().to_owned())
    }
}

#[async_trait]
impl Lifecycle for NativeRuntime {
    fn admit(&self, spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        match self.kind(spec)? {
            Kind::Container(containers) => containers.admit(spec)?,
            Kind::Process(_) => process::admit(&self.shims, spec)?,
        }
        self.shims.volumes.admit(spec)?;
        super::validate_command(spec)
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
        let claims = &self.shims.guards.claims;
        match self.kind(&order.spec)? {
            Kind::Container(containers) => {
                claims.during_create(&id, Box::pin(containers.create(order))).await
            }
            Kind::Process(config) => {
                claims.during_create(&id, Box::pin(process::create(&self.shims, config, order))).await
            }
        }
    }

    fn give_up(&self, sandbox_id: &str) {
        self.shims.waiting.give_up(sandbox_id);
    }

    fn waits_for(&self, sandbox_id: &str) -> Option<String> {
        let Shims { volumes, waiting, .. } = &*self.shims;
        match self.images() {
            Some(store) => images::waits_for(volumes, waiting, &store, sandbox_id),
            None => volumes.waits_for(sandbox_id),
        }
    }

    async fn resize(&self, sandbox: &SandboxSpec) -> Result<(), RuntimeFault> {
        child_workload::resize(&self.shims, sandbox, sandbox.memory_bytes).await
    }

    async fn adopt(&self, sandbox_id: &str, cluster_id: &str) -> Result<(), RuntimeFault> {
        child_workload::label(&self.shims, sandbox_id, cluster_id).await
    }

    async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        self.shims.guards.end(sandbox_id, grace).await
    }

    async fn discard_files(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.shims.discard_files(sandbox_id).await
    }

    async fn remove(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        let _turn = self.shims.layers.turn(sandbox_id, true).await;
        child_workload::remove(&self.shims, sandbox_id, grace).await
    }

    async fn sweep(&self) -> Result<Swept, RuntimeFault> {
        let swept = shim_client::sweep(&self.shims).await?;
        if let Some(containers) = &self.containers {
            self.shims.layers.collect().await;
            containers.sweep().await?;
        }
        Ok(swept)
    }

    async fn release(&self) {
        self.shims.release().await;
    }
}

#[async_trait]
impl Suspension for NativeRuntime {
    fn can_freeze(&self) -> bool {
        true
    }

    async fn set_frozen(&self, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
        let _turn = freeze::take_turn(&self.shims, sandbox_id, frozen).await?;
        let change = freeze::set_frozen(&self.shims, sandbox_id, frozen);
        self.shims.guards.set_frozen(sandbox_id, frozen, change).await
    }

    async fn save(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let containers = self.containers.clone();
        let id = sandbox_id.to_owned();
        let saved = match containers {
            Some(containers) => containers.save(id).await,
            None => Err(io::ErrorKind::Unsupported.into()),
        };
        saved.map_err(|error| RuntimeFault::processes(sandbox_id, &error))
    }
}

#[async_trait]
impl Tasks for NativeRuntime {
    async fn connect(&self, sandbox_id: &str) -> Result<Option<Channel>, ExecError> {
        if self.shims.is_container(sandbox_id) {
            return oci::connect(&self.shims, sandbox_id).await.map(Some);
        }
        process::connect(&self.shims, sandbox_id).await.map(Some)
    }

    async fn dial(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<Duplex> {
        if sandbox.network == NetworkMode::None {
            return self.dial_inside(sandbox, port).await;
        }
        self.shims.guards.networks.dial(sandbox, port).await.map(Duplex::Tcp)
    }

    async fn dial_inside(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<Duplex> {
        match (self.shims.guards.networks.dial_inside(sandbox, port).await, self.kind(sandbox)) {
            (Err(_), Ok(Kind::Container(containers))) if containers.has_own_stack(sandbox) => {
                oci::dial_loopback(&self.shims, &sandbox.sandbox_id, port).await
            }
            (dialled, _) => dialled.map(Duplex::Tcp),
        }
    }

    fn log(&self, sandbox_id: &str) -> Result<PathBuf, LogError> {
        Ok(self.shims.guards.log(sandbox_id))
    }

    fn log_clock(&self, sandbox_id: &str) -> Option<Arc<Clock>> {
        (!self.shims.is_container(sandbox_id)).then(|| Arc::clone(&self.shims.clock))
    }

    async fn runners(&self, sandbox_id: &str, user: &str) -> Result<oci::RunnersSpec, JobError> {
        let containers = Arc::clone(self.containers.as_ref().ok_or(super::CANNOT_RUN_CASES)?);
        let sandbox_id = sandbox_id.to_owned();
        let user = user.to_owned();
        blocking(move || containers.runners(&sandbox_id, &user))
            .await
            .map_err(|error| format!("cannot run cases: {error}").into())
    }

    async fn build(
        &self,
        sandbox: Arc<SandboxSpec>,
        task: BuildTask,
        log: Log,
    ) -> Result<BuildResult, JobError> {
        self.containers.as_ref().ok_or(super::CANNOT_BUILD)?.build(sandbox, task, log).await
    }

    async fn commit(&self, sandbox_id: &str, namespace: &str) -> Result<String, ExecError> {
        Ok(self.run_commit(sandbox_id, namespace, LayerCommitTask::default()).await?.image_digest)
    }

    async fn copy(&self, sandbox_id: &str, files: FilesTask) -> Result<Exec, ExecError> {
        match (&self.containers, files) {
            (Some(containers), FilesTask::Read { path }) => containers.read_layer(sandbox_id, &path).await,
            _ => Err(ExecError::NotRunning),
        }
    }

    async fn run_commit(
        &self,
        sandbox_id: &str,
        namespace: &str,
        task: LayerCommitTask,
    ) -> Result<TaskResult, ExecError> {
        let containers = self
            .containers
            .as_ref()
            .ok_or_else(|| ExecError::NotSupported(super::CANNOT_COMMIT.to_owned()))?;
        Box::pin(containers.commit(sandbox_id, namespace, task)).await
    }
}

#[async_trait]
impl Measurement for NativeRuntime {
    async fn stats(&self, sandbox: &SandboxSpec) -> Result<SandboxStats, ExecError> {
        let mut stats = stats::stats(&self.shims, sandbox).await?;
        if let Some(containers) = self.containers.as_ref().filter(|_| sandbox.cluster_image.is_some()) {
            stats.image = containers.image_stats(sandbox).await.map(Box::new);
        }
        Ok(stats)
    }

    async fn counters(&self, sandbox_id: &str) -> Option<Counters> {
        Counters::find(sandbox_id, self.shims.subject(sandbox_id).await.ok()?).await
    }

    async fn subject(&self, sandbox_id: &str) -> Result<Subject, ExecError> {
        self.shims.subject(sandbox_id).await
    }

    fn hierarchy(&self) -> Option<&Hierarchy> {
        Some(&self.shims.hierarchy)
    }

    fn reserved_disk(&self, sandbox_id: &str) -> Footprint {
        self.containers.as_ref().and_then(|containers| containers.build_limit(sandbox_id)).unwrap_or_default()
    }

    async fn footprint(&self, sandbox_id: &str) -> Footprint {
        let of_build =
            self.containers.as_ref().and_then(|containers| containers.build_directories(sandbox_id));
        self.shims.footprint(sandbox_id, of_build.unwrap_or_default()).await
    }
}

#[cfg(test)]
mod tests;
