//! What the runtimes with real workloads share. Each sandbox has a guard ([`sandkeeper_agent_shim`]), a small process that
//! survives the agent. Agent and guard share state only through these files:
//!
//! ```text
//! DATA/sandboxes/<sandbox_id>/   instructions.json shim.json exit.json alive shim.err frozen, and what the runtime adds
//! DATA/logs/<sandbox_id>.log     the output
//! DATA/lease.json                when the newest acknowledged heartbeat was sent, and gaps before it
//! ```

mod claims;
mod directories;
mod frozen;
mod handle;
mod janitor;
mod start;

use std::collections::HashMap;
use std::fs;
use std::future::Future;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use parking_lot::{Mutex, MutexGuard};
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::lease::{LeaseFlusher, LeaseTerms};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::{Order, Phase};
use sandkeeper_agent_base::userns::IdMap;
pub(super) use sandkeeper_agent_shim::fork_client::{ForkClient, nothing};
use sandkeeper_agent_shim::{Instructions, SandboxDir};
use sandkeeper_async::blocking;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::claims::Claims;
pub(super) use self::directories::{create_empty_dir, make_fifo, names, prepare, remove_sandbox_dir};
pub use self::handle::describe;
pub(super) use self::handle::{
    GuardHandle, LiveGuard, instructions, live_guard, recorded_end, resume, watch_orphan,
};
pub use self::janitor::Swept;
pub(super) use self::janitor::{Traces, note, sweep};
pub(super) use self::start::{GuardError, Start};
use super::liveness::Liveness;
use super::{CreateError, Exited, Recovered, RuntimeFault};
use sandkeeper_agent_network::{Attached, Networks};
use sandkeeper_agent_settings::{AgentConfig, RuntimeConfig};
use sandkeeper_agent_shared_shim::{self as shared_shim, SharedShim};

/// How long a start or a lease change waits for acknowledgements to be written. That normally takes milliseconds.
const LEASE_DEADLINE: Duration = Duration::from_secs(5);

/// The guards of one agent's sandboxes.
#[derive(Debug)]
pub struct Guards {
    /// An absolute path, because guards and workloads have other working directories.
    pub(super) data_dir: PathBuf,
    /// The id of the host's current boot.
    pub(super) boot_id: String,
    pub(super) lease: Arc<LeaseFlusher>,
    pub(super) claims: Claims,
    pub(super) networks: Networks,
    /// The program that runs as guards.
    program: PathBuf,
    pub task_shim: SharedShim,
    pub job_shim: SharedShim,
    /// Forks the guards.
    pub(super) fork_client: Arc<ForkClient>,
    /// The time between SIGTERM and SIGKILL when the guard ends a sandbox by itself.
    grace: Duration,
    exits: mpsc::Sender<Exited>,
    /// The running guards, by sandbox id.
    handles: Mutex<HashMap<String, Arc<GuardHandle>>>,
    /// The tasks that watch them.
    watchers: TaskTracker,
    released: CancellationToken,
}

/// A runtime whose sandboxes have guards.
pub(super) trait Guarded: Send + Sync + 'static {
    fn guards(&self) -> &Guards;

    /// Called when the agent begins to watch a sandbox's guard.
    fn watched(&self, _sandbox_id: &str) {}

    /// How a sandbox ended after its guard exited. `None`: it is running, and has a new guard.
    fn how_it_ended(
        self: &Arc<Self>,
        sandbox_id: &str,
    ) -> impl Future<Output = Result<Option<Ended>, RuntimeFault>> + Send;

    /// Releases the volumes of a sandbox that has exited. Its record and log stay.
    fn release_volumes(&self, sandbox_id: &str) -> impl Future<Output = Result<(), RuntimeFault>> + Send;

    /// All resources of this agent that have a sandbox id, known or not.
    fn traces(&self) -> impl Future<Output = Result<Traces, RuntimeFault>> + Send;

    /// Removes all remains of a sandbox.
    fn clear(self: &Arc<Self>, sandbox_id: &str) -> impl Future<Output = Result<(), RuntimeFault>> + Send;
}

fn lease_is_over(terms: LeaseTerms) -> CreateError {
    let length = terms.length;
    CreateError::Here(format!("lease expired: no leader has acknowledged a heartbeat for {length:?}"))
}

impl Guards {
    /// Creates the guards' directories, and those in `more`. `program` runs as guards. `None`: this program, even after
    /// an upgrade has replaced its file.
    pub(super) async fn open(
        agent: &AgentConfig,
        more: &'static [&'static str],
        program: Option<PathBuf>,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        let root = agent.data_dir.clone();
        let (data_dir, boot_id, lease) = blocking(move || -> Result<_, RuntimeFault> {
            for name in ["sandboxes", "logs"].iter().chain(more) {
                let path = root.join(name);
                fs::DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(&path)
                    .map_err(FileFault::of("create", &path))?;
            }
            let data_dir = fs::canonicalize(&root).map_err(FileFault::of("resolve", &root))?;
            let path = Path::new("/proc/sys/kernel/random/boot_id");
            let boot_id = fs::read_to_string(path).map_err(FileFault::of("read", path))?;
            let boot_id = boot_id.trim().to_owned();
            let lease = Arc::new(LeaseFlusher::open(&data_dir, &boot_id)?);
            Ok((data_dir, boot_id, lease))
        })
        .await?;
        let program = program.unwrap_or_else(|| PathBuf::from("/proc/self/exe"));
        let userns = matches!(&agent.runtime, RuntimeConfig::Containerd(containerd) if containerd.userns);
        let networks = Networks::open(&data_dir, &boot_id, &program, &agent.network).await?;
        Ok(Self {
            networks: match agent.runtime {
                RuntimeConfig::Qemu(_) => networks.for_virtual_machines(),
                RuntimeConfig::Oci(ref oci) => networks.for_containers(IdMap::new(oci.userns)),
                _ => networks.with_ids(IdMap::new(userns)),
            },
            task_shim: SharedShim::discover(shared_shim::TASKS, &program, &data_dir).await?.shim,
            job_shim: SharedShim::discover(shared_shim::JOBS, &program, &data_dir).await?.shim,
            fork_client: Arc::new(ForkClient::new(program.clone(), data_dir.clone())),
            data_dir,
            boot_id,
            lease,
            claims: Claims::default(),
            program,
            grace: agent.terminate_grace,
            exits,
            handles: Mutex::default(),
            watchers: TaskTracker::new(),
            released: CancellationToken::new(),
        })
    }

    /// Creates a sandbox's network, without connecting it.
    pub(super) async fn attach(&self, spec: &SandboxSpec) -> Result<Attached, CreateError> {
        let alive = self.dir(&spec.sandbox_id).alive();
        self.networks.attach(spec, &alive).await.map_err(CreateError::here)
    }

    /// Resumes the networks of running sandboxes, and removes all others.
    pub(super) async fn recover_networks(&self, recovered: &[Recovered]) -> Result<(), RuntimeFault> {
        let running = recovered.iter().filter(|sandbox| sandbox.phase == Phase::Running);
        let ids = running.map(|sandbox| sandbox.order.spec.sandbox_id.as_str()).collect();
        Ok(self.networks.recover(&ids).await?)
    }

    /// The program that runs as guards. This process's link to its executable stays valid after the file is replaced.
    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    /// Forks the processes of sandboxes without an image, which stay outside the user namespace of an agent without root.
    pub(super) fn host_fork_client(&self) -> &ForkClient {
        ForkClient::outside().unwrap_or(&self.fork_client)
    }

    pub(super) fn dir(&self, sandbox_id: &str) -> SandboxDir {
        SandboxDir::new(self.data_dir.join("sandboxes").join(sandbox_id))
    }

    pub(super) fn log(&self, sandbox_id: &str) -> PathBuf {
        self.data_dir.join("logs").join(format!("{sandbox_id}.log"))
    }

    /// A directory that exists for as long as the sandbox is on this agent.
    pub fn path(&self, sandbox_id: &str) -> PathBuf {
        self.dir(sandbox_id).path().to_owned()
    }

    fn handles(&self) -> MutexGuard<'_, HashMap<String, Arc<GuardHandle>>> {
        self.handles.lock()
    }

    pub(super) fn handle(&self, sandbox_id: &str) -> Option<Arc<GuardHandle>> {
        self.handles().get(sandbox_id).cloned()
    }

    /// `None`: the sandbox has no guard.
    pub fn liveness(&self, sandbox_id: &str) -> Option<Liveness> {
        Some(self.handle(sandbox_id)?.liveness())
    }

    /// The sandboxes with a running guard.
    pub(super) fn living(&self) -> Vec<String> {
        self.handles().keys().cloned().collect()
    }

    /// Spawns a task that is awaited with the watchers when the guards are released.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.watchers.spawn(futures::FutureExt::boxed(task));
    }

    /// The result of `wait`, unless the guards are released first.
    pub(super) async fn unless_released<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        self.released.run_until_cancelled(wait).await
    }

    /// The expiry in a sandbox's newest instructions. `None`: it has no guard.
    #[expect(clippy::option_option, reason = "a sandbox without a guard is not one without an end")]
    pub(super) fn expires_at(&self, sandbox_id: &str) -> Option<Option<BootTime>> {
        Some(self.handle(sandbox_id)?.wanted().expires_at)
    }

    /// The first instructions for a new sandbox's guard.
    ///
    /// # Errors
    /// If the lease has expired. The sandbox must not start.
    pub(super) async fn first_instructions(&self, order: &Order) -> Result<Instructions, CreateError> {
        let grace = order.spec.termination_grace.unwrap_or(self.grace);
        let instructions = Instructions { grace, ..self.instructions(order.expires_at, order.lease) };
        if let Some(terms) = order.lease
            && !self.lease.holds(terms, order.heard, LEASE_DEADLINE).await
        {
            return Err(lease_is_over(terms));
        }
        Ok(instructions)
    }

    /// Checks that the first instructions are still valid before a start continues. Heartbeats acknowledged meanwhile
    /// count, as for a running sandbox.
    ///
    /// # Errors
    /// If the lease has expired meanwhile.
    pub(super) fn check_again(&self, first: &Instructions) -> Result<(), CreateError> {
        match first.lease {
            Some(terms) if !self.lease.has_held(terms, first.leased_since) => Err(lease_is_over(terms)),
            _ => Ok(()),
        }
    }

    /// The instructions for a sandbox that has these terms from now on.
    pub(super) fn instructions(
        &self,
        expires_at: Option<BootTime>,
        lease: Option<LeaseTerms>,
    ) -> Instructions {
        Instructions { version: 1, expires_at, lease, leased_since: BootTime::now(), grace: self.grace }
    }

    /// Stops a guard that has no workload, if there is one.
    pub(super) async fn dismiss(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let dir = self.dir(sandbox_id);
        let id = sandbox_id.to_owned();
        blocking(move || {
            if let Some(guard) = live_guard(&id, &dir)? {
                guard.process.signal(Signal::SIGKILL);
            }
            Ok(())
        })
        .await
    }

    /// See [`super::Lifecycle::end`].
    pub(super) async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        let Some(handle) = self.handle(sandbox_id) else { return Ok(()) };
        handle.want(|wanted| wanted.grace = grace);
        handle.check_guard()?;
        handle.deliver(Signal::SIGTERM).await
    }

    /// See [`super::Lifecycle::instruct`].
    pub(super) fn instruct(&self, sandbox_id: &str, expires_at: Option<BootTime>, lease: Option<LeaseTerms>) {
        if let Some(handle) = self.handle(sandbox_id) {
            handle.want(|wanted| wanted.update(expires_at, lease));
        }
    }

    /// See [`super::Lifecycle::deliver`].
    pub(super) async fn deliver(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let Some(handle) = self.handle(sandbox_id) else { return Ok(()) };
        // The acknowledgement preceded the lease, and the guard reads it as soon as it has the lease. If the write
        // fails, the sandbox is killed, which is safe.
        self.lease.is_written(LEASE_DEADLINE).await;
        // Always write them, because a replacement guard starts from them.
        handle.deliver(Signal::SIGHUP).await?;
        handle.check_guard()
    }

    /// Detaches from the guards, which keep running, and waits for their watchers.
    pub(super) async fn release(&self) {
        self.released.cancel();
        self.watchers.close();
        self.watchers.wait().await;
        self.networks.release().await;
        let fork_client = Arc::clone(&self.fork_client);
        blocking(move || fork_client.end()).await;
    }
}
