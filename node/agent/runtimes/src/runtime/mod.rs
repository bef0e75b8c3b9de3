//! The [`Runtime`] trait and its implementations: `native` (the runtimes `process` and `oci`), `containerd`, `qemu` and
//! `simulated`. `native` and `qemu` share `child_workload`, and `oci` and `containerd` share `container`.

mod child_workload;
mod container;
pub mod containerd;
pub mod exec;
mod images;
mod liveness;
pub mod native;
pub mod oci;
mod oom_score;
pub mod qemu;
mod saved_container;
mod shim_client;
pub mod simulated;
mod stats;
pub mod supervisor;
#[cfg(test)]
mod tests;
mod volumes;
mod waiting;

use std::collections::BTreeSet;
use std::fs::File;
use std::future::Future;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::lease::{LeaseFlusher, LeaseTerms};
use sandkeeper_agent_base::logs::Clock;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::{Order, Phase};
use sandkeeper_agent_images::{ContainerdFault, ImageError, Images};
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_builder::Log;
use sandkeeper_proto::v1::{BuildResult, BuildTask, JobResult, JobTask, SandboxStats};
use tokio::net::TcpStream;

use self::exec::{Exec, ExecError, ExecSpec, FilesTask};
pub use self::liveness::Liveness;
pub use self::shim_client::{Guards, Swept, describe as describe_exit};
pub use self::stats::{Counters, Footprint};
pub use self::stats::{Meter, Subject};
use self::supervisor::Channel;
pub use self::volumes::{SandboxVolumes, clean_up_volumes};
use crate::duplex::Duplex;
use sandkeeper_agent_network::{Connection, NetworkFault, Networks};

const CANNOT_BUILD: &str = "only the oci runtime can build images";
const CANNOT_COMMIT: &str = "only the oci runtime can copy a container without a disk";
/// The feature of a runtime that implements [`Runtime::resize`].
const RESIZE: &str = "resize";
/// The feature of a runtime that implements [`Runtime::save`] for containers.
const SAVE_MEMORY: &str = "save-memory";
const CANNOT_RUN_CASES: &str = "only the oci runtime can run cases";

/// A failure of this host, not of a sandbox.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeFault {
    /// An operation in the data directory failed.
    #[error(transparent)]
    Files(#[from] FileFault),
    /// A call to containerd failed.
    #[error(transparent)]
    Containerd(#[from] ContainerdFault),
    /// containerd is not running, or does not respond.
    #[error(
        "cannot reach containerd at {}: {why}; start containerd, or set its socket with \
         --containerd-address",
        address.display()
    )]
    NoContainerd {
        /// The socket.
        address: PathBuf,
        /// What went wrong.
        why: String,
    },
    /// This host lacks something that virtual machines need.
    #[error("{0}")]
    VirtualMachines(String),
    /// This host lacks something that containers need.
    #[error("cannot run containers on this host: {0}")]
    Containers(String),
    /// The image store failed.
    #[error(transparent)]
    Images(#[from] ImageError),
    /// An operation on a sandbox's network failed.
    #[error(transparent)]
    Network(#[from] NetworkFault),
    /// A sandbox's processes cannot be killed or inspected.
    #[error("sandbox {sandbox_id}: {what}")]
    Processes {
        /// The sandbox.
        sandbox_id: String,
        /// What is wrong.
        what: String,
    },
}

impl RuntimeFault {
    /// The data directory has a sandbox that only `runtime` can recover.
    fn other_runtime(sandbox_id: &str, runtime: &str) -> Self {
        let what = format!(
            "it was started by the {runtime} runtime; start this agent with --runtime {runtime}, and terminate the \
             sandbox before changing the runtime"
        );
        Self::Processes { sandbox_id: sandbox_id.to_owned(), what }
    }

    /// The message with its causes, for logs and reports.
    pub fn with_causes(&self) -> String {
        sandkeeper_agent_base::causes::with_causes(self)
    }
}

/// Why a sandbox did not start.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// The sandbox is at fault. Nothing of it is left.
    #[error("{0}")]
    Start(String),
    /// This host is at fault, so another one may succeed. Nothing of the sandbox is left.
    #[error("{0}")]
    Here(String),
    /// The memory to restore is damaged or missing. Nothing of the sandbox is left.
    #[error("{0}")]
    MemoryLost(String),
    /// The memory to restore was intact, but was deleted before the start failed. Nothing of the sandbox is left.
    #[error("{0}")]
    MemoryConsumed(String),
    /// The start failed, and may have left something behind.
    #[error(transparent)]
    Fault(#[from] RuntimeFault),
}

/// A sandbox's workload has exited, by itself or on request.
#[derive(Clone, Debug)]
pub struct Exited {
    /// The sandbox.
    pub sandbox_id: String,
    /// How it ended.
    pub exit: Ended,
}

/// A sandbox that existed when the agent started.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// Its spec, expiry and lease.
    pub order: Order,
    /// Running or exited.
    pub phase: Phase,
    /// It was stopped because it expired.
    pub expired: bool,
    /// It was killed because its lease expired.
    pub lease_over: bool,
}

impl Recovered {
    /// A sandbox that ended while no agent was running.
    pub fn exited(order: Order, ended: &Ended) -> Self {
        let (exit_code, reason) = (ended.exit_code, ended.status_reason(&order.spec));
        let phase = Phase::Exited { exit_code, reason, saved_memory: ended.memory_to_resume() };
        Self { order, phase, expired: ended.expired, lease_over: ended.lease_over }
    }
}

/// How an agent runs sandboxes.
///
/// For one sandbox, `create` and `remove` never overlap, and `end`, `instruct` and `deliver` are called only after
/// `create`. Exits go to the channel that the runtime was created with. A sandbox's volumes are released before its
/// exit is sent, before `create` fails with nothing left, and before `remove` returns.
pub trait Runtime: Send + Sync + 'static {
    /// Rejects a spec that this runtime can never run. Looks only at the spec.
    fn admit(&self, spec: &SandboxSpec) -> Result<(), String>;

    /// The helper processes that enforce deadlines while the agent is down. `None`: this runtime starts none.
    fn guards(&self) -> Option<&Guards>;

    /// The features that depend on what the runtime has found on this host.
    fn features(&self) -> Vec<String> {
        Vec::new()
    }

    /// Finds the sandboxes that are running or have exited on this host. Called once, first.
    fn recover(&self) -> impl Future<Output = Result<Vec<Recovered>, RuntimeFault>> + Send;

    /// Starts a sandbox. `Ok` means that the workload has started.
    fn create(&self, order: Order) -> impl Future<Output = Result<(), CreateError>> + Send;

    /// Makes a `create` in progress fail soon, because the sandbox was terminated or its start timed out.
    fn give_up(&self, _sandbox_id: &str) {}

    /// Announces a `create`, which can be given up from then on.
    fn announce(&self, _sandbox: &SandboxSpec) {}

    /// What a `create` in progress is waiting for, for users.
    fn waits_for(&self, _sandbox_id: &str) -> Option<String> {
        None
    }

    /// Connects from this host to a port of a running sandbox.
    fn dial(
        &self,
        _sandbox: &SandboxSpec,
        port: u16,
    ) -> impl Future<Output = std::io::Result<Duplex>> + Send {
        async move { TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.map(Duplex::Tcp) }
    }

    /// Like [`Self::dial`], but also reaches a program that listens only on the sandbox's own loopback interface.
    fn dial_inside(
        &self,
        sandbox: &SandboxSpec,
        port: u16,
    ) -> impl Future<Output = std::io::Result<Duplex>> + Send {
        self.dial(sandbox, port)
    }

    /// Measures a running sandbox from outside.
    fn stats(&self, _sandbox: &SandboxSpec) -> impl Future<Output = Result<SandboxStats, ExecError>> + Send {
        async { Err(ExecError::NotSupported("this agent's runtime has no statistics".to_owned())) }
    }

    /// The counters of a running sandbox, for its history. `None`: it has none that are cheap to read.
    fn counters(&self, _sandbox_id: &str) -> impl Future<Output = Option<Counters>> + Send {
        async { None }
    }

    /// What leads to the counters of a running sandbox, for a job.
    fn subject(&self, _sandbox_id: &str) -> impl Future<Output = Result<Subject, ExecError>> + Send {
        async { Err(ExecError::NotSupported("this agent's runtime has no statistics".to_owned())) }
    }

    /// The control groups of its sandboxes. `None`: they use nothing of this host.
    fn hierarchy(&self) -> Option<&Hierarchy> {
        None
    }

    /// The memory of this host that a sandbox is entitled to.
    fn reserved_memory(&self, sandbox: &SandboxSpec) -> u64 {
        sandbox.memory_bytes
    }

    /// The disk space that a sandbox is entitled to outside volumes: the limit of its build.
    fn reserved_disk(&self, _sandbox_id: &str) -> Footprint {
        Footprint::default()
    }

    /// A directory on the disk where sandboxes have their files outside volumes. `None`: the agent cannot see it.
    fn files_dir(&self) -> impl Future<Output = Option<PathBuf>> + Send {
        async { Some(self.guards()?.data_dir.join("work")) }
    }

    /// Scans the files that a sandbox or its build has outside volumes.
    fn footprint(&self, _sandbox_id: &str) -> impl Future<Output = Footprint> + Send {
        async { Footprint::default() }
    }

    /// Deletes those files of an exited sandbox. Its record and log stay. `remove` is not called meanwhile.
    fn discard_files(&self, _sandbox_id: &str) -> impl Future<Output = Result<(), RuntimeFault>> + Send {
        async { Ok(()) }
    }

    /// Prepares a running sandbox for the compilers and cases of a job, which run as `user`.
    fn runners(
        &self,
        _sandbox_id: &str,
        _user: &str,
    ) -> impl Future<Output = Result<oci::RunnersSpec, String>> + Send {
        async { Err(CANNOT_RUN_CASES.to_owned()) }
    }

    /// Replaces the shim of jobs in a runtime without guards. It holds `lock` until the result is stored. After an
    /// error, the command was not started.
    fn run_job(
        &self,
        _sandbox_id: &str,
        _task: &JobTask,
        _lock: File,
    ) -> impl Future<Output = Result<JobResult, String>> + Send {
        async { Err("this agent's runtime cannot run jobs".to_owned()) }
    }

    /// Runs or resumes a build in its running sandbox. Dropping the future interrupts it. `Err`: why it did not start.
    fn build(
        &self,
        _sandbox: Arc<SandboxSpec>,
        _task: BuildTask,
        _log: Log,
    ) -> impl Future<Output = Result<BuildResult, String>> + Send {
        async { Err(CANNOT_BUILD.to_owned()) }
    }

    /// Uploads the image and the writable layer of a running container to a namespace, and returns the new image's
    /// digest. Dropping the future interrupts it.
    fn commit(
        &self,
        _sandbox_id: &str,
        _namespace: &str,
    ) -> impl Future<Output = Result<String, ExecError>> + Send {
        async { Err(ExecError::NotSupported(CANNOT_COMMIT.to_owned())) }
    }

    /// Gives a running sandbox the CPU and memory limits of this spec. The leader asks only an agent that declares it.
    fn resize(&self, _sandbox: &SandboxSpec) -> impl Future<Output = Result<(), RuntimeFault>> + Send {
        async { Ok(()) }
    }

    /// A directory that is removed with the sandbox's generation. `None`: this runtime keeps none.
    fn directory(&self, _sandbox_id: &str) -> Option<PathBuf> {
        None
    }

    /// Whether its sandboxes have workloads. If not, every readiness probe succeeds without an attempt.
    fn runs_workloads(&self) -> bool {
        true
    }

    /// Signals the workload to stop, and kills it after `grace`. The record stays, and the exit is reported. This may
    /// be called again with a shorter `grace`, and during `remove`.
    fn end(&self, sandbox_id: &str, grace: Duration)
    -> impl Future<Output = Result<(), RuntimeFault>> + Send;

    /// Stops the workload as `end` does, and removes the sandbox. `Ok` means that nothing is left.
    fn remove(
        &self,
        sandbox_id: &str,
        grace: Duration,
    ) -> impl Future<Output = Result<(), RuntimeFault>> + Send;

    /// Whether [`Self::set_frozen`] works on this host.
    fn can_freeze(&self) -> bool {
        false
    }

    /// Freezes or thaws all processes of a running sandbox. Idempotent. After a failed freeze, the sandbox must be
    /// thawed. Its expiry and lease hold while it is frozen, even if the agent dies.
    fn set_frozen(
        &self,
        sandbox_id: &str,
        frozen: bool,
    ) -> impl Future<Output = Result<(), RuntimeFault>> + Send {
        let what = "this runtime cannot freeze sandboxes".to_owned();
        let unsupported = RuntimeFault::Processes { sandbox_id: sandbox_id.to_owned(), what };
        std::future::ready(if frozen { Err(unsupported) } else { Ok(()) })
    }

    /// Saves a frozen sandbox to its machine volume, and ends it. After `Ok`, its exit is reported with
    /// [`Ended::saved_memory`], and it never runs again. After an error, it is still frozen.
    ///
    /// `set_frozen` and `remove` are not called meanwhile. `end` may be, and makes this return soon.
    fn save(&self, sandbox_id: &str) -> impl Future<Output = Result<(), RuntimeFault>> + Send {
        let what = "this runtime cannot save memory".to_owned();
        std::future::ready(Err(RuntimeFault::Processes { sandbox_id: sandbox_id.to_owned(), what }))
    }

    /// The recovered sandboxes that were frozen, or being frozen, when the previous agent ended.
    fn frozen(&self) -> impl Future<Output = Vec<String>> + Send {
        async {
            let Some(guards) = self.guards() else { return Vec::new() };
            guards.frozen().await
        }
    }

    /// The open and recently closed TCP connections to a sandbox's published ports.
    fn connections(
        &self,
        sandbox: &SandboxSpec,
    ) -> impl Future<Output = std::io::Result<BTreeSet<Connection>>> + Send {
        async move {
            let Some(networks) = self.networks() else { return Ok(BTreeSet::new()) };
            networks.connections(sandbox).await
        }
    }

    /// Records a new expiry and lease. The last call wins, and `deliver` passes it to the sandbox's guard.
    fn instruct(&self, sandbox_id: &str, expires_at: Option<BootTime>, lease: Option<LeaseTerms>) {
        if let Some(guards) = self.guards() {
            guards.instruct(sandbox_id, expires_at, lease);
        }
    }

    /// Delivers the newest instructions. After `Ok`, they hold even if the agent dies.
    fn deliver(&self, sandbox_id: &str) -> impl Future<Output = Result<(), RuntimeFault>> + Send {
        async move {
            let Some(guards) = self.guards() else { return Ok(()) };
            guards.deliver(sandbox_id).await
        }
    }

    /// Labels an unmanaged sandbox as belonging to a cluster. After `Ok`, the label is stored.
    fn adopt(
        &self,
        sandbox_id: &str,
        cluster_id: &str,
    ) -> impl Future<Output = Result<(), RuntimeFault>> + Send;

    /// Removes leftovers of unknown sandboxes, and counts them. Called periodically.
    fn sweep(&self) -> impl Future<Output = Result<Swept, RuntimeFault>> + Send {
        async { Ok(Swept::default()) }
    }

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

    /// The path of a sandbox's log, or a message for users if this runtime keeps none.
    fn log(&self, sandbox_id: &str) -> Result<PathBuf, String>;

    /// What timestamps a sandbox's log. `None`: its writer does.
    fn log_clock(&self, _sandbox_id: &str) -> Option<Arc<Clock>> {
        None
    }

    /// Connects to the supervisor of a running sandbox, for one task. `None`: the sandbox cannot have one, and offers at
    /// most `exec` and `copy`.
    fn connect(&self, _sandbox_id: &str) -> impl Future<Output = Result<Option<Channel>, ExecError>> + Send {
        async { Ok(None) }
    }

    /// Runs a command in a running sandbox that has no supervisor, with the same limits and environment as the workload.
    fn exec(
        &self,
        _sandbox_id: &str,
        _spec: ExecSpec,
    ) -> impl Future<Output = Result<Exec, ExecError>> + Send {
        async { Err(needs_supervisor()) }
    }

    /// Copies files into or out of a running sandbox that has no supervisor, as a tar stream on the returned standard
    /// streams. This needs no program in the sandbox.
    fn copy(
        &self,
        _sandbox_id: &str,
        _files: FilesTask,
    ) -> impl Future<Output = Result<Exec, ExecError>> + Send {
        async { Err(needs_supervisor()) }
    }

    /// Detaches from the running sandboxes without stopping them, and waits for the runtime's own tasks.
    fn release(&self) -> impl Future<Output = ()> + Send;
}

/// The error for a task that only a supervisor can run.
pub fn needs_supervisor() -> ExecError {
    let reason = "this sandbox has no supervisor, so it supports only plain exec and cp; if release 0.1.0 started it, \
                  restart it with `sandkeeper reset`, which keeps only its volumes";
    ExecError::NotSupported(reason.to_owned())
}

/// Rejects a working directory, command or environment that no runtime can use.
fn validate_command(spec: &SandboxSpec) -> Result<(), String> {
    if !spec.working_dir.is_empty() && !Path::new(&spec.working_dir).is_absolute() {
        return Err(format!("working directory {:?} is not an absolute path", spec.working_dir));
    }
    let words = spec.command.iter().chain(&spec.args);
    let variables = spec.variables().flat_map(|(name, value)| [name, value]);
    if words.chain(variables).any(|text| text.contains('\0')) {
        return Err("the command or an environment variable contains a NUL byte".to_owned());
    }
    match spec.variables().map(|(name, _)| name).find(|name| name.is_empty() || name.contains('=')) {
        Some(name) => Err(format!("{name:?} is not a valid environment variable name")),
        None => Ok(()),
    }
}
