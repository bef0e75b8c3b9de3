//! The runtime `process`: real processes of this machine, each under a shim ([`crate::shim`]).
//!
//! ```text
//! DATA/sandboxes/<sandbox_id>/   spec.json supervisor.sock, and what every guard has ([`super::guards`])
//! DATA/work/<sandbox_id>/        the working directory
//! ```
//! The directory is the record: it is there before anything is started and the last thing to go. After a restart the agent
//! knows of its sandboxes what these directories and the live shims say, and nothing else.

mod create;
mod freeze;
mod leftovers;
mod recover;
mod remove;
mod stats;
mod supervisor;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_proto::v1::SandboxStats;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::mpsc;

use super::exec::ExecError;
use super::guards::{self, Guarded, Guards, Swept, Traces};
use super::stats::{Meter, Scans};
use super::supervisor::Channel;
use super::waiting::Waiting;
use super::{CreateError, Exited, Recovered, Runtime, RuntimeFault, SandboxVolumes};
use crate::blocking::blocking;
use crate::boottime::BootTime;
use crate::config::{AgentConfig, ProcessConfig};
use crate::ended::Ended;
use crate::files::FileFault;
use crate::lease::{LeaseFlusher, LeaseTerms};
use crate::logs::Clock;
use crate::network::Connection;
use crate::shim;
use crate::shim::cgroup::Hierarchy;
use crate::spec::{NetworkMode, SandboxSpec, VolumeKind};
use crate::table::Order;

/// How often it is looked whether a log has grown: the times of its lines are as exact.
const LOOK_AT_LOGS: Duration = Duration::from_secs(1);
/// The longest that the trial of namespaces at the agent's start may take.
const PROBE_DEADLINE: Duration = Duration::from_secs(10);

/// The runtime of one agent.
#[derive(Debug)]
pub struct ProcessRuntime {
    shared: Arc<Shared>,
}

/// What its tasks share.
#[derive(Debug)]
struct Shared {
    guards: Guards,
    config: ProcessConfig,
    hierarchy: Hierarchy,
    /// Whether sandboxes get namespaces of their own.
    namespaces: bool,
    /// Workloads write their logs themselves.
    clock: Arc<Clock>,
    volumes: SandboxVolumes,
    /// The files and directories with the agent's credentials.
    credentials: Vec<PathBuf>,
    waiting: Waiting,
    scans: Scans,
}

impl ProcessRuntime {
    /// Makes the directories and finds out what this machine allows.
    pub async fn open(
        agent: &AgentConfig,
        config: ProcessConfig,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        Shared::open(agent, config, exits).await.map(Self::begin)
    }

    fn begin(shared: Shared) -> Self {
        let shared = Arc::new(shared);
        shared.guards.spawn(note_times(Arc::clone(&shared)));
        Self { shared }
    }
}

impl Shared {
    async fn open(
        agent: &AgentConfig,
        config: ProcessConfig,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        let guards = Guards::open(agent, &["work"], config.shim_program.clone(), exits).await?;
        let (agent_id, dir) = (agent.agent_id.clone(), guards.data_dir.clone());
        let hierarchy =
            blocking(move || Ok::<_, FileFault>(Hierarchy::find(&group_of(&agent_id, &dir)?))).await?;
        if let Hierarchy::Unavailable(reason) = &hierarchy {
            tracing::warn!(
                reason,
                "control groups are unavailable; CPU and process limits will not be enforced"
            );
        }
        let (namespaces, volumes) = match probe(guards.program()).await {
            Ok(()) => (true, SandboxVolumes::open(&guards.data_dir, &agent.volumes).await),
            Err(reason) => {
                tracing::warn!(
                    reason,
                    "namespaces are unavailable; sandboxes will see the host's processes and mounts"
                );
                (false, SandboxVolumes::unavailable(format!("volumes need a mount namespace: {reason}")))
            }
        };
        Ok(Self {
            guards,
            config,
            hierarchy,
            namespaces,
            clock: Arc::default(),
            volumes,
            credentials: agent.tls.paths(),
            waiting: Waiting::default(),
            scans: Scans::default(),
        })
    }
}

/// The name of an agent's control groups. Another agent of this machine may have the same id, as in two clusters for trying things out, and
/// in two containers the same path; their directories are two.
fn group_of(agent_id: &str, data_dir: &Path) -> Result<String, FileFault> {
    let dir = std::fs::metadata(data_dir).map_err(FileFault::of("inspect", data_dir))?;
    let place = crc32fast::hash(format!("{}:{}", dir.dev(), dir.ino()).as_bytes());
    Ok(format!("{agent_id}-{place:08x}"))
}

/// Notes when logs grow, until the runtime is released.
async fn note_times(shared: Arc<Shared>) {
    let mut ticks = tokio::time::interval(LOOK_AT_LOGS);
    while shared.guards.unless_released(ticks.tick()).await.is_some() {
        let written: BTreeSet<_> = shared.guards.living().iter().map(|id| shared.guards.log(id)).collect();
        let clock = Arc::clone(&shared.clock);
        blocking(move || clock.look_at_all(&written)).await;
    }
}

/// Tries in a process of its own whether namespaces can be made.
async fn probe(program: &Path) -> Result<(), String> {
    if !nix::unistd::geteuid().is_root() {
        return Err("the agent is not running as root".to_owned());
    }
    let mut command = Command::new(program);
    command.arg(shim::PROBE).stdin(Stdio::null()).kill_on_drop(true);
    let output = match tokio::time::timeout(PROBE_DEADLINE, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Err(format!("{}: {error}", program.display())),
        Err(_) => return Err(format!("the namespace check timed out after {PROBE_DEADLINE:?}")),
    };
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
}

impl Shared {
    fn work(&self, sandbox_id: &str) -> PathBuf {
        self.guards.data_dir.join("work").join(sandbox_id)
    }
}

impl Guarded for Shared {
    fn guards(&self) -> &Guards {
        &self.guards
    }

    /// Without an exit record the shim was killed: makes sure that nothing of the sandbox is left.
    async fn how_it_ended(self: &Arc<Self>, sandbox_id: &str) -> Result<Option<Ended>, RuntimeFault> {
        let dir = self.guards.dir(sandbox_id);
        if let Some(ended) = guards::recorded_end(dir.clone()).await? {
            // It may have lived between two looks: so the next one finds its log, and shortens it.
            let (clock, log) = (Arc::clone(&self.clock), self.guards.log(sandbox_id));
            let looked = blocking(move || clock.look(&log)).await;
            if let Err(error) = looked {
                tracing::debug!(sandbox_id, %error, "cannot inspect the log of an exited sandbox");
            }
            return Ok(Some(ended));
        }
        leftovers::kill_all(self, sandbox_id, dir).await?;
        let reason = "vanished: the shim was killed, or the host was restarted".to_owned();
        Ok(Some(Ended { exit_code: None, reason, ..Ended::default() }))
    }

    /// The sandbox's mounts went with its last process.
    async fn release_volumes(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.volumes.release(sandbox_id);
        Ok(())
    }

    async fn traces(&self) -> Result<Traces, RuntimeFault> {
        let (mut traces, work) = (self.guards.traces().await?, self.guards.data_dir.join("work"));
        blocking(move || {
            guards::note(&mut traces, &work, "working directory", &[""])?;
            Ok(traces)
        })
        .await
    }

    async fn clear(self: &Arc<Self>, sandbox_id: &str) -> Result<(), RuntimeFault> {
        remove::clear(self, sandbox_id).await
    }
}

impl Runtime for ProcessRuntime {
    fn admit(&self, spec: &SandboxSpec) -> Result<(), String> {
        if spec.command.is_empty() && spec.args.is_empty() {
            return Err("the process runtime requires a command; it does not read images".to_owned());
        }
        if !spec.image.is_empty() {
            return Err(format!(
                "the process runtime runs host programs and cannot run image {}; omit the image, or \
                 use an agent with the containerd runtime",
                spec.image
            ));
        }
        if spec.read_only_root {
            return Err("the process runtime does not support a read-only root file system".to_owned());
        }
        if spec.network != NetworkMode::Host && !self.shared.namespaces {
            return Err("this agent cannot create namespaces, so it supports only host networking".to_owned());
        }
        if spec.volume(VolumeKind::Disk).is_some() {
            return Err("the process runtime has no writable layer to put on a disk; use a home".to_owned());
        }
        self.shared.volumes.admit(spec)?;
        super::validate_command(spec)
    }

    async fn dial(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<TcpStream> {
        self.shared.guards.networks.dial(sandbox, port).await
    }

    async fn dial_inside(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<TcpStream> {
        self.shared.guards.networks.dial_inside(sandbox, port).await
    }

    async fn stats(&self, sandbox: &SandboxSpec) -> Result<SandboxStats, ExecError> {
        stats::stats(&self.shared, sandbox).await
    }

    async fn meter(&self, sandbox: &SandboxSpec) -> Result<Meter, ExecError> {
        Meter::start(&sandbox.sandbox_id, stats::subject(&self.shared, &sandbox.sandbox_id).await?).await
    }

    fn directory(&self, sandbox_id: &str) -> Option<PathBuf> {
        Some(self.shared.guards.dir(sandbox_id).path().to_owned())
    }

    async fn recover(&self) -> Result<Vec<Recovered>, RuntimeFault> {
        let recovered = recover::recover(&self.shared).await?;
        for found in &recovered {
            self.shared.guards.claims.take(&found.order.spec.sandbox_id).await;
        }
        Ok(recovered)
    }

    async fn create(&self, order: Order) -> Result<(), CreateError> {
        let id = order.spec.sandbox_id.clone();
        let _entry = self.shared.waiting.enter(&order.spec);
        self.shared.guards.claims.while_made(&id, create::create(&self.shared, order)).await
    }

    fn announce(&self, sandbox: &SandboxSpec) {
        self.shared.waiting.announce(sandbox);
    }

    fn give_up(&self, sandbox_id: &str) {
        self.shared.waiting.give_up(sandbox_id);
    }

    fn waits_for(&self, sandbox_id: &str) -> Option<String> {
        self.shared.volumes.waits_for(sandbox_id)
    }

    fn volumes(&self) -> &SandboxVolumes {
        &self.shared.volumes
    }

    async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        self.shared.guards.end(sandbox_id, grace).await
    }

    async fn remove(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        remove::remove(&self.shared, sandbox_id, grace).await?;
        self.shared.guards.claims.release(sandbox_id);
        Ok(())
    }

    fn can_freeze(&self) -> bool {
        true
    }

    async fn set_frozen(&self, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
        let change = freeze::set_frozen(&self.shared, sandbox_id, frozen);
        self.shared.guards.set_frozen(sandbox_id, frozen, change).await
    }

    async fn frozen(&self) -> Vec<String> {
        self.shared.guards.frozen().await
    }

    async fn connections(&self, sandbox: &SandboxSpec) -> io::Result<BTreeSet<Connection>> {
        self.shared.guards.networks.connections(sandbox).await
    }

    fn instruct(&self, sandbox_id: &str, expires_at: Option<BootTime>, lease: Option<LeaseTerms>) {
        self.shared.guards.instruct(sandbox_id, expires_at, lease);
    }

    async fn deliver(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.shared.guards.deliver(sandbox_id).await
    }

    async fn adopt(&self, sandbox_id: &str, cluster_id: &str) -> Result<(), RuntimeFault> {
        recover::label(&self.shared, sandbox_id, cluster_id).await
    }

    async fn sweep(&self) -> Result<Swept, RuntimeFault> {
        guards::sweep(&self.shared).await
    }

    fn lease(&self) -> Option<Arc<LeaseFlusher>> {
        Some(Arc::clone(&self.shared.guards.lease))
    }

    fn log(&self, sandbox_id: &str) -> Result<PathBuf, String> {
        Ok(self.shared.guards.log(sandbox_id))
    }

    async fn connect(&self, sandbox_id: &str) -> Result<Option<Channel>, ExecError> {
        supervisor::connect(&self.shared, sandbox_id).await.map(Some)
    }

    fn log_clock(&self) -> Option<Arc<Clock>> {
        Some(Arc::clone(&self.shared.clock))
    }

    async fn release(&self) {
        self.shared.guards.release().await;
        let shared = Arc::clone(&self.shared);
        blocking(move || shared.hierarchy.leave()).await;
    }
}

#[cfg(test)]
mod tests;
