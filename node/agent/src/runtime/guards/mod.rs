//! What the runtimes with real workloads share: beside each sandbox stands a small process of ours, its guard
//! ([`crate::shim`]), which survives the agent. Agent and guard know of one another what is in the sandbox's directory, and
//! nothing else:
//!
//! ```text
//! DATA/sandboxes/<sandbox_id>/   instructions.json shim.json exit.json alive shim.err frozen, and what the runtime adds
//! DATA/logs/<sandbox_id>.log     the output
//! DATA/lease.json                when the newest acknowledged heartbeat was sent, and gaps before it
//! ```

mod claims;
mod directories;
mod fork_client;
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
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::claims::Claims;
pub(super) use self::directories::{create_empty_dir, make_fifo, names, prepare, remove_sandbox_dir};
pub(super) use self::fork_client::{ForkClient, nothing};
pub(super) use self::handle::{
    GuardHandle, describe, instructions, live_guard, recorded_end, resume, watch_orphan,
};
pub use self::janitor::Swept;
pub(super) use self::janitor::{Traces, note, sweep};
pub(super) use self::start::Start;

use super::{CreateError, Exited, Recovered, RuntimeFault};
use crate::blocking::blocking;
use crate::boottime::BootTime;
use crate::config::{AgentConfig, RuntimeConfig};
use crate::ended::Ended;
use crate::files::FileFault;
use crate::lease::{LeaseFlusher, LeaseTerms};
use crate::network::{Attached, Networks};
use crate::shim::{Instructions, SandboxDir};
use crate::spec::SandboxSpec;
use crate::table::{Order, Phase};
use crate::userns::IdMap;

/// How long a start, and new terms of a lease, wait until what was acknowledged is written down: milliseconds.
const LEASE_DEADLINE: Duration = Duration::from_secs(5);

/// The guards of one agent's sandboxes.
#[derive(Debug)]
pub(super) struct Guards {
    /// Absolute: guards and workloads start elsewhere.
    pub(super) data_dir: PathBuf,
    /// Of this machine's present run.
    pub(super) boot_id: String,
    pub(super) lease: Arc<LeaseFlusher>,
    pub(super) claims: Claims,
    pub(super) networks: Networks,
    /// The program that becomes guards.
    program: PathBuf,
    /// What starts them.
    pub(super) fork_client: Arc<ForkClient>,
    /// The time between SIGTERM and SIGKILL when the guard ends a sandbox by itself.
    grace: Duration,
    exits: mpsc::Sender<Exited>,
    /// The guards that live, by sandbox id.
    handles: Mutex<HashMap<String, Arc<GuardHandle>>>,
    /// Those who watch them.
    watchers: TaskTracker,
    released: CancellationToken,
}

/// A runtime whose sandboxes have guards.
pub(super) trait Guarded: Send + Sync + 'static {
    fn guards(&self) -> &Guards;

    /// How a sandbox ended whose guard is gone. `None`: it lives, and has another guard now.
    fn how_it_ended(
        self: &Arc<Self>,
        sandbox_id: &str,
    ) -> impl Future<Output = Result<Option<Ended>, RuntimeFault>> + Send;

    /// Releases the volumes of a sandbox that has exited. Its record and log stay.
    fn release_volumes(&self, sandbox_id: &str) -> impl Future<Output = Result<(), RuntimeFault>> + Send;

    /// All that bears the id of a sandbox of this agent, whether that is known or not.
    fn traces(&self) -> impl Future<Output = Result<Traces, RuntimeFault>> + Send;

    /// Takes away all that is left of a sandbox.
    fn clear(self: &Arc<Self>, sandbox_id: &str) -> impl Future<Output = Result<(), RuntimeFault>> + Send;
}

fn lease_is_over(terms: LeaseTerms) -> CreateError {
    let length = terms.length;
    CreateError::Here(format!("lease expired: no leader has acknowledged a heartbeat for {length:?}"))
}

impl Guards {
    /// Makes the directories that guards need, and those called `more`. `program`: what becomes guards when its first argument
    /// says so; `None`: this very program, also after its file was replaced by a newer one.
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
                _ => networks.with_ids(IdMap::new(userns)),
            },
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

    /// Makes a sandbox's network, which is to be connected then. `Err`: why there is none, for people.
    pub(super) async fn attach(&self, spec: &SandboxSpec) -> Result<Attached, String> {
        let alive = self.dir(&spec.sandbox_id).alive();
        self.networks.attach(spec, &alive).await
    }

    /// Takes up the networks of the sandboxes that run, and removes all others.
    pub(super) async fn recover_networks(&self, recovered: &[Recovered]) -> Result<(), RuntimeFault> {
        let running = recovered.iter().filter(|sandbox| sandbox.phase == Phase::Running);
        let ids = running.map(|sandbox| sandbox.order.spec.sandbox_id.as_str()).collect();
        Ok(self.networks.recover(&ids).await?)
    }

    /// The program that becomes guards. The link of this process still leads to the program that it was started
    /// from when that file has been replaced.
    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    pub(super) fn dir(&self, sandbox_id: &str) -> SandboxDir {
        SandboxDir::new(self.data_dir.join("sandboxes").join(sandbox_id))
    }

    pub(super) fn log(&self, sandbox_id: &str) -> PathBuf {
        self.data_dir.join("logs").join(format!("{sandbox_id}.log"))
    }

    fn handles(&self) -> MutexGuard<'_, HashMap<String, Arc<GuardHandle>>> {
        self.handles.lock()
    }

    pub(super) fn handle(&self, sandbox_id: &str) -> Option<Arc<GuardHandle>> {
        self.handles().get(sandbox_id).cloned()
    }

    /// Tells the open tasks of a sandbox that it is about to be frozen or thawed.
    pub(super) fn announce_frozen(&self, sandbox_id: &str, frozen: bool) {
        if let Some(handle) = self.handle(sandbox_id) {
            handle.liveness().set_frozen(frozen);
        }
    }

    /// The sandboxes whose guards live.
    pub(super) fn living(&self) -> Vec<String> {
        self.handles().keys().cloned().collect()
    }

    /// Runs something beside the watchers, which is waited for when the guards are let go.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.watchers.spawn(task);
    }

    /// What comes of a wait, unless the guards are let go first.
    pub(super) async fn unless_released<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        self.released.run_until_cancelled(wait).await
    }

    /// When a sandbox's time is over, as its guard is to be told; `None`: it has no guard.
    #[expect(clippy::option_option, reason = "a sandbox without a guard is not one without an end")]
    pub(super) fn expires_at(&self, sandbox_id: &str) -> Option<Option<BootTime>> {
        Some(self.handle(sandbox_id)?.wanted().expires_at)
    }

    /// What a new sandbox's guard is told first.
    ///
    /// # Errors
    /// If the sandbox's lease would be over: it must not be started.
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

    /// For another attempt at a start: whether what its guard was told first may still hold. Heartbeats that were acknowledged
    /// meanwhile count, as they do for a sandbox that runs.
    ///
    /// # Errors
    /// If its lease was over meanwhile.
    pub(super) fn check_again(&self, first: &Instructions) -> Result<(), CreateError> {
        match first.lease {
            Some(terms) if !self.lease.has_held(terms, first.leased_since) => Err(lease_is_over(terms)),
            _ => Ok(()),
        }
    }

    /// What a guard is told whose sandbox is kept under these terms from now on.
    pub(super) fn instructions(
        &self,
        expires_at: Option<BootTime>,
        lease: Option<LeaseTerms>,
    ) -> Instructions {
        Instructions { version: 1, expires_at, lease, leased_since: BootTime::now(), grace: self.grace }
    }

    /// Ends a guard that has nothing to guard, if there is one.
    pub(super) async fn dismiss(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let (dir, id) = (self.dir(sandbox_id), sandbox_id.to_owned());
        blocking(move || {
            if let Some((_, process)) = live_guard(&id, &dir)? {
                process.signal(Signal::SIGKILL);
            }
            Ok(())
        })
        .await
    }

    /// See [`super::Runtime::end`].
    pub(super) async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        let Some(handle) = self.handle(sandbox_id) else { return Ok(()) };
        handle.want(|wanted| wanted.grace = grace);
        handle.check_guard()?;
        handle.deliver(Signal::SIGTERM).await
    }

    /// See [`super::Runtime::instruct`].
    pub(super) fn instruct(&self, sandbox_id: &str, expires_at: Option<BootTime>, lease: Option<LeaseTerms>) {
        if let Some(handle) = self.handle(sandbox_id) {
            handle.want(|wanted| {
                wanted.expires_at = expires_at;
                if wanted.lease != lease {
                    // A leader that has this generation as the current one gives new terms: by the old ones nobody else
                    // was given it, and from now on only these count.
                    (wanted.lease, wanted.leased_since) = (lease, BootTime::now());
                }
            });
        }
    }

    /// See [`super::Runtime::deliver`].
    pub(super) async fn deliver(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let Some(handle) = self.handle(sandbox_id) else { return Ok(()) };
        // The acknowledgement came before the lease did, and the guard looks for it as soon as it has that. If the disk does
        // not take it the sandbox is ended, which is safe.
        self.lease.is_written(LEASE_DEADLINE).await;
        // They are written in any case: the next guard begins with them.
        handle.deliver(Signal::SIGHUP).await?;
        handle.check_guard()
    }

    /// Lets go of the guards, which live on, and waits for those who watch them.
    pub(super) async fn release(&self) {
        self.released.cancel();
        self.watchers.close();
        self.watchers.wait().await;
        self.networks.release().await;
        let fork_client = Arc::clone(&self.fork_client);
        blocking(move || fork_client.end()).await;
    }
}
