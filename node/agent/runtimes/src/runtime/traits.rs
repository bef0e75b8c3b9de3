//! What the agent asks of a runtime. The traits group the methods by subject, and [`Runtime`] combines them.
//!
//! The traits are used through `dyn`, so the agent is compiled once, and not once for each runtime.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::host_dirs::HostDir;
use sandkeeper_agent_base::lease::{LeaseFlusher, LeaseTerms};
use sandkeeper_agent_base::logs::Clock;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_images::Images;
use sandkeeper_agent_network::{Connection, Networks};
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_builder::Log;
use sandkeeper_proto::v1::{
    BuildResult, BuildTask, JobResult, JobTask, LayerCommitTask, OfferedDevices, SandboxStats, TaskResult,
};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::exec::{Exec, ExecError, ExecSpec, FilesTask};
use super::shim_client::{Guards, Swept};
use super::stats::{Counters, Footprint, Subject};
use super::supervisor::Channel;
use super::volumes::SandboxVolumes;
use super::{
    CANNOT_BUILD, CANNOT_COMMIT, CANNOT_RUN_CASES, CreateError, JobError, KeptLayers, LogError, Recovered,
    RuntimeFault, needs_supervisor, oci,
};
use crate::duplex::Duplex;

/// How an agent runs sandboxes.
pub trait Runtime: Lifecycle + Suspension + Tasks + Measurement {}

impl<T: Lifecycle + Suspension + Tasks + Measurement> Runtime for T {}

/// What a runtime has on this host, and shares with the rest of the agent.
pub trait Resources: Send + Sync + 'static {
    /// The features that depend on what the runtime has found on this host.
    fn features(&self) -> Vec<String> {
        Vec::new()
    }

    /// The host directories that it offers. Those that were missing at its start are left out.
    fn host_dirs(&self) -> Vec<HostDir> {
        Vec::new()
    }

    /// The devices that it offers, as they change. `None`: this runtime cannot give a sandbox devices.
    fn devices(&self) -> Option<watch::Receiver<OfferedDevices>> {
        None
    }

    /// Whether its sandboxes have workloads. If not, every readiness probe succeeds without an attempt.
    fn runs_workloads(&self) -> bool {
        true
    }

    /// The helper processes that enforce deadlines while the agent is down. `None`: this runtime starts none.
    fn guards(&self) -> Option<&Guards>;

    /// Where acknowledged heartbeats are recorded. `None`: this runtime enforces no leases.
    fn lease(&self) -> Option<Arc<LeaseFlusher>> {
        Some(Arc::clone(&self.guards()?.lease))
    }

    /// The volumes of its sandboxes.
    fn volumes(&self) -> &SandboxVolumes;

    /// The networks of its sandboxes. `None`: this runtime creates none.
    fn networks(&self) -> Option<&Networks> {
        Some(&self.guards()?.networks)
    }

    /// The image store. `None`: this runtime has no images.
    fn images(&self) -> Option<Images> {
        None
    }

    /// The writable layers that outlast their generation. `None`: this runtime keeps none.
    fn layers(&self) -> Option<Arc<KeptLayers>> {
        None
    }

    /// A directory that is removed with the sandbox's generation. `None`: this runtime keeps none.
    fn directory(&self, _sandbox_id: &str) -> Option<PathBuf> {
        None
    }
}

/// Starts and stops sandboxes.
///
/// For one sandbox, `create` and `remove` never overlap, and `end`, `instruct` and `deliver` are called only after
/// `create`. Exits go to the channel that the runtime was created with. A sandbox's volumes are released before its
/// exit is sent, before `create` fails with nothing left, and before `remove` returns.
#[async_trait]
pub trait Lifecycle: Resources {
    /// Rejects a spec that this runtime can never run. It reads only the spec.
    fn admit(&self, spec: &SandboxSpec) -> Result<(), SpecRefusal>;

    /// Finds the sandboxes that are running or have exited on this host. Called once, first.
    async fn recover(&self) -> Result<Vec<Recovered>, RuntimeFault>;

    /// Announces a `create`, which can be given up from then on.
    fn announce(&self, _sandbox: &SandboxSpec) {}

    /// Starts a sandbox. `Ok` means that the workload has started.
    async fn create(&self, order: Order) -> Result<(), CreateError>;

    /// Makes a `create` in progress fail soon, because the sandbox was terminated or its start timed out.
    fn give_up(&self, _sandbox_id: &str) {}

    /// What a `create` in progress is waiting for, for users.
    fn waits_for(&self, _sandbox_id: &str) -> Option<String> {
        None
    }

    /// Gives a running sandbox the limits and the reservation of this spec. The leader changes the limits only on an agent
    /// that declares it.
    async fn resize(&self, _sandbox: &SandboxSpec) -> Result<(), RuntimeFault> {
        Ok(())
    }

    /// Records a new expiry and lease. The last call wins, and `deliver` passes it to the sandbox's guard.
    fn instruct(&self, sandbox_id: &str, expires_at: Option<BootTime>, lease: Option<LeaseTerms>) {
        if let Some(guards) = self.guards() {
            guards.instruct(sandbox_id, expires_at, lease);
        }
    }

    /// Delivers the newest instructions. After `Ok`, they hold even if the agent dies.
    async fn deliver(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let Some(guards) = self.guards() else { return Ok(()) };
        guards.deliver(sandbox_id).await
    }

    /// Labels an unmanaged sandbox as belonging to a cluster. After `Ok`, the label is stored.
    async fn adopt(&self, sandbox_id: &str, cluster_id: &str) -> Result<(), RuntimeFault>;

    /// Signals the workload to stop, and kills it after `grace`. The record stays, and the exit is reported. This may
    /// be called again with a shorter `grace`, and during `remove`.
    async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault>;

    /// Deletes the files that an exited sandbox has outside volumes. Its record and log stay. `remove` is not called
    /// meanwhile.
    async fn discard_files(&self, _sandbox_id: &str) -> Result<(), RuntimeFault> {
        Ok(())
    }

    /// Stops the workload as `end` does, and removes the sandbox. `Ok` means that nothing is left.
    async fn remove(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault>;

    /// Removes leftovers of unknown sandboxes, and counts them. Called periodically.
    async fn sweep(&self) -> Result<Swept, RuntimeFault> {
        Ok(Swept::default())
    }

    /// Detaches from the running sandboxes without stopping them, and waits for the runtime's own tasks.
    async fn release(&self);
}

/// Freezes, thaws and saves running sandboxes.
#[async_trait]
pub trait Suspension: Resources {
    /// Whether [`Self::set_frozen`] works on this host.
    fn can_freeze(&self) -> bool {
        false
    }

    /// Freezes or thaws all processes of a running sandbox. Idempotent. After a failed freeze, the sandbox must be
    /// thawed. Its expiry and lease hold while it is frozen, even if the agent dies.
    async fn set_frozen(&self, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
        let unsupported = RuntimeFault::processes(sandbox_id, "this runtime cannot freeze sandboxes");
        if frozen { Err(unsupported) } else { Ok(()) }
    }

    /// The recovered sandboxes that were frozen, or being frozen, when the previous agent ended.
    async fn frozen(&self) -> Vec<String> {
        let Some(guards) = self.guards() else { return Vec::new() };
        guards.frozen().await
    }

    /// Saves a frozen sandbox to its machine volume, and ends it. After `Ok`, its exit is reported with
    /// the saved memory, and it never runs again. After an error, it is still frozen.
    ///
    /// `set_frozen` and `remove` are not called meanwhile. `end` may be, and makes this return soon.
    async fn save(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        Err(RuntimeFault::processes(sandbox_id, "this runtime cannot save memory"))
    }
}

/// Reaches into sandboxes: commands, files, connections, logs, jobs and builds.
#[async_trait]
pub trait Tasks: Resources {
    /// Connects to the supervisor of a running sandbox, for one task. `None`: the sandbox cannot have one, and offers at
    /// most `exec` and `copy`.
    async fn connect(&self, _sandbox_id: &str) -> Result<Option<Channel>, ExecError> {
        Ok(None)
    }

    /// Runs a command in a running sandbox that has no supervisor, with the same limits and environment as the workload.
    async fn exec(&self, _sandbox_id: &str, _spec: ExecSpec) -> Result<Exec, ExecError> {
        Err(needs_supervisor())
    }

    /// Copies files into or out of a sandbox that has no supervisor, as a tar stream on the returned standard
    /// streams. This needs no program in the sandbox.
    async fn copy(&self, _sandbox_id: &str, _files: FilesTask) -> Result<Exec, ExecError> {
        Err(needs_supervisor())
    }

    /// Connects from this host to a port of a running sandbox.
    async fn dial(&self, _sandbox: &SandboxSpec, port: u16) -> std::io::Result<Duplex> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.map(Duplex::Tcp)
    }

    /// Like [`Self::dial`], but also reaches a program that listens only on the sandbox's own loopback interface.
    async fn dial_inside(&self, sandbox: &SandboxSpec, port: u16) -> std::io::Result<Duplex> {
        self.dial(sandbox, port).await
    }

    /// The path of a sandbox's log.
    fn log(&self, sandbox_id: &str) -> Result<PathBuf, LogError>;

    /// The clock that timestamps a sandbox's log. `None`: the log's writer adds the timestamps.
    fn log_clock(&self, _sandbox_id: &str) -> Option<Arc<Clock>> {
        None
    }

    /// Prepares a running sandbox for the compilers and cases of a job, which run as `user`.
    async fn runners(&self, _sandbox_id: &str, _user: &str) -> Result<oci::RunnersSpec, JobError> {
        Err(CANNOT_RUN_CASES.into())
    }

    /// Replaces the shim of jobs in a runtime without guards. It holds `lock` until the result is stored. After an
    /// error, the command was not started.
    async fn run_job(&self, _sandbox_id: &str, _task: &JobTask, _lock: File) -> Result<JobResult, JobError> {
        Err("this agent's runtime cannot run jobs".into())
    }

    /// Runs or resumes a build in its running sandbox. Dropping the future interrupts it. `Err`: why it did not start.
    async fn build(
        &self,
        _sandbox: Arc<SandboxSpec>,
        _task: BuildTask,
        _log: Log,
    ) -> Result<BuildResult, JobError> {
        Err(CANNOT_BUILD.into())
    }

    /// Uploads the image and the writable layer of a running container to a namespace, and returns the new image's
    /// digest. Dropping the future interrupts it.
    async fn commit(&self, _sandbox_id: &str, _namespace: &str) -> Result<String, ExecError> {
        Err(ExecError::NotSupported(CANNOT_COMMIT.to_owned()))
    }

    /// Like [`Self::commit`], with the options of a task.
    async fn run_commit(
        &self,
        sandbox_id: &str,
        namespace: &str,
        _task: LayerCommitTask,
    ) -> Result<TaskResult, ExecError> {
        Ok(TaskResult { image_digest: self.commit(sandbox_id, namespace).await?, ..TaskResult::default() })
    }
}

/// Measures what sandboxes use, from outside.
#[async_trait]
pub trait Measurement: Resources {
    /// Measures a running sandbox from outside.
    async fn stats(&self, _sandbox: &SandboxSpec) -> Result<SandboxStats, ExecError> {
        Err(ExecError::NotSupported("this agent's runtime has no statistics".to_owned()))
    }

    /// The counters of a running sandbox, for its history. `None`: it has none that are cheap to read.
    async fn counters(&self, _sandbox_id: &str) -> Option<Counters> {
        None
    }

    /// Returns the handle through which a job reads the counters of a running sandbox.
    async fn subject(&self, _sandbox_id: &str) -> Result<Subject, ExecError> {
        Err(ExecError::NotSupported("this agent's runtime has no statistics".to_owned()))
    }

    /// The open and recently closed TCP connections to a sandbox's published ports.
    async fn connections(&self, sandbox: &SandboxSpec) -> std::io::Result<BTreeSet<Connection>> {
        let Some(networks) = self.networks() else { return Ok(BTreeSet::new()) };
        networks.connections(sandbox).await
    }

    /// The control groups of its sandboxes. `None`: they use nothing of this host.
    fn hierarchy(&self) -> Option<&Hierarchy> {
        None
    }

    /// The memory of this host that a sandbox is entitled to.
    fn reserved_memory(&self, sandbox: &SandboxSpec) -> u64 {
        sandbox.needs().memory_bytes
    }

    /// The disk space that a sandbox is entitled to outside volumes: the limit of its build.
    fn reserved_disk(&self, _sandbox_id: &str) -> Footprint {
        Footprint::default()
    }

    /// A directory on the disk where sandboxes have their files outside volumes. `None`: the agent cannot see it.
    async fn files_dir(&self) -> Option<PathBuf> {
        Some(self.guards()?.data_dir.join("work"))
    }

    /// Scans the files that a sandbox or its build has outside volumes.
    async fn footprint(&self, _sandbox_id: &str) -> Footprint {
        Footprint::default()
    }
}
