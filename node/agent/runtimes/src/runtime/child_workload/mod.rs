//! What the runtimes `process`, `oci` and `qemu` share: each workload is a child of a shim ([`sandkeeper_agent_shim`]).
//!
//! ```text
//! DATA/sandboxes/<sandbox_id>/   spec.json, and what every guard has ([`super::shim_client`])
//! DATA/work/<sandbox_id>/        the workload's files
//! ```
//! The sandbox's directory is the record. It is created before anything starts, and removed last. After a restart, the
//! agent knows only what these directories and the live shims say.

mod leftovers;
mod recover;
mod remove;
mod resize;
mod virtual_machine;

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::logs::Clock;
use sandkeeper_agent_settings::{AgentConfig, RuntimeConfig, credential_paths};
use sandkeeper_agent_shim::cgroup::{Controller, Hierarchy};
use sandkeeper_agent_shim::enter::Host;
use sandkeeper_agent_shim::{self as shim, ShimSpec};
use sandkeeper_async::blocking;
use sandkeeper_vocabulary::capabilities::{ENFORCED_RESERVATIONS, RESERVATIONS};
use tokio::process::Command;
use tokio::sync::mpsc;

pub(super) use self::recover::{label, recover};
pub(super) use self::remove::remove;
pub(super) use self::resize::resize;
pub(super) use self::virtual_machine::vm_record;
use super::exec::ExecError;
use super::shim_client::{self, GuardError, Guarded, Guards, Start, Traces};
use super::stats::{Footprint, Scans, Subject};
use super::waiting::Waiting;
use super::{CreateError, Exited, KeptLayers, Recovered, RuntimeFault, SandboxVolumes, saved_container};

/// How often the sizes of changing logs are checked. This is the precision of their timestamps.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long CRIU may take to restore a container, under that container's CPU limit.
const RESTORE_TIMEOUT: Duration = Duration::from_mins(10);
/// The timeout of the check for namespaces at the agent's start.
const PROBE_DEADLINE: Duration = Duration::from_secs(10);

/// The shims of one agent's sandboxes.
#[derive(Debug)]
pub(super) struct Shims {
    pub(super) guards: Guards,
    pub(super) hierarchy: Hierarchy,
    /// Whether sandboxes get namespaces of their own.
    pub(super) namespaces: bool,
    /// Timestamps the logs that workloads write themselves. A container's shim does that for its log.
    pub(super) clock: Arc<Clock>,
    pub(super) volumes: SandboxVolumes,
    pub(super) layers: Arc<KeptLayers>,
    pub(super) waiting: Waiting,
    pub(super) scans: Scans,
    /// The files and directories with the agent's credentials.
    credentials: Vec<PathBuf>,
    runs_virtual_machines: bool,
    /// The values of [`ShimSpec::runtime`] that this agent can recover.
    runtimes: [&'static str; 2],
    /// The ids of the sandboxes that are containers.
    containers: Mutex<HashSet<String>>,
}

impl Shims {
    /// Creates the directories, and finds out what this host allows. `program`: see [`Guards::open`].
    pub(super) async fn open(
        agent: &AgentConfig,
        program: Option<PathBuf>,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        let guards = Guards::open(agent, &["work"], program, exits).await?;
        let agent_id = agent.agent_id.clone();
        let dir = guards.data_dir.clone();
        let hierarchy =
            blocking(move || Ok::<_, FileFault>(Hierarchy::find(&group_of(&agent_id, &dir)?))).await?;
        if let Hierarchy::Unavailable(reason) = &hierarchy {
            tracing::warn!(
                reason,
                "control groups are unavailable; CPU and process limits will not be enforced"
            );
        }
        let runtime = agent.runtime.name();
        let (namespaces, volumes) = match probe(guards.program()).await {
            Ok(()) => (true, SandboxVolumes::open(&guards.data_dir, &agent.volumes).await),
            // This agent runs only containers, which the warning does not concern.
            Err(reason) if runtime == "oci" => (false, SandboxVolumes::unavailable(reason)),
            Err(reason) => {
                tracing::warn!(
                    reason,
                    "namespaces are unavailable; sandboxes without an image will see the host's processes and mounts"
                );
                (false, SandboxVolumes::unavailable(format!("volumes need a mount namespace: {reason}")))
            }
        };
        let data_dir = guards.data_dir.clone();
        let boot_id = guards.boot_id.clone();
        let layers = Arc::new(blocking(move || KeptLayers::open(data_dir, boot_id)).await?);
        Ok(Self {
            layers,
            guards,
            hierarchy,
            namespaces,
            clock: Arc::default(),
            volumes,
            waiting: Waiting::default(),
            scans: Scans::default(),
            credentials: credential_paths(&agent.tls),
            runtimes: [runtime, if matches!(agent.runtime, RuntimeConfig::Oci(_)) { "oci" } else { runtime }],
            containers: Mutex::default(),
            runs_virtual_machines: matches!(agent.runtime, RuntimeConfig::Qemu(_)),
        })
    }

    /// Starts to timestamp the logs and to seal layers, until [`Self::release`].
    pub(super) fn begin(self) -> Arc<Self> {
        let shims = Arc::new(self);
        shims.guards.spawn(timestamp_logs(Arc::clone(&shims)));
        let sealing = Arc::clone(&shims);
        shims.guards.spawn(async move {
            sealing.guards.unless_released(Arc::clone(&sealing.layers).keep_sealing()).await;
        });
        shims
    }

    /// The features that depend on the control groups.
    pub(super) fn features(&self) -> impl Iterator<Item = String> {
        let enforces = self.hierarchy.limits_memory() && self.hierarchy.parent(Controller::Cpu).is_some();
        [RESERVATIONS].into_iter().chain(enforces.then_some(ENFORCED_RESERVATIONS)).map(str::to_owned)
    }

    /// Records that a sandbox is a container, until it is removed.
    pub(super) fn note_container(&self, sandbox_id: &str) {
        self.containers.lock().insert(sandbox_id.to_owned());
    }

    pub(super) fn is_container(&self, sandbox_id: &str) -> bool {
        self.containers.lock().contains(sandbox_id)
    }

    /// The directory for a workload's files. It is removed with the sandbox.
    pub(super) fn work(&self, sandbox_id: &str) -> PathBuf {
        self.guards.data_dir.join("work").join(sandbox_id)
    }

    /// The directory of a container's kept layer, if it has one.
    pub(super) fn kept_layer(&self, sandbox_id: &str) -> Option<PathBuf> {
        self.layers.newest(sandbox_id).map(|id| self.layers.path(&id))
    }

    /// See [`super::Measurement::footprint`]. `directories`: those that the sandbox has elsewhere.
    pub(super) async fn footprint(&self, sandbox_id: &str, mut directories: Vec<PathBuf>) -> Footprint {
        directories.insert(0, self.work(sandbox_id));
        directories.extend(self.kept_layer(sandbox_id));
        blocking(move || Footprint::below(directories, Footprint::TIME_LIMIT)).await
    }

    /// See [`super::Lifecycle::discard_files`].
    pub(super) async fn discard_files(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let turn = self.layers.turn(sandbox_id, true).await;
        // The next generation may have started meanwhile.
        if self.guards.handle(sandbox_id).is_some() {
            return Ok(());
        }
        let work = self.work(sandbox_id);
        let layers = Arc::clone(&self.layers);
        let id = sandbox_id.to_owned();
        blocking(move || {
            let _turn = turn;
            Ok(layers.discard(&id, &work)?)
        })
        .await
    }

    /// The agent's credentials, as absolute paths. A directory that contains the data directory cannot be hidden. Blocks.
    pub(super) fn credentials(&self) -> Vec<PathBuf> {
        let existing = self.credentials.iter().filter_map(|path| path.canonicalize().ok());
        existing.filter(|path| !self.guards.data_dir.starts_with(path)).collect()
    }

    /// Starts a shim in a [prepared](shim_client::prepare) directory, and waits until it has started the workload.
    pub(super) async fn start(self: &Arc<Self>, spec: ShimSpec) -> Result<Start, CreateError> {
        let dir = self.guards.dir(&spec.sandbox.sandbox_id);
        let shims = Arc::clone(self);
        let written = dir.clone();
        let is_restore = spec.container.as_ref().is_some_and(|container| container.restore.is_some());
        let start = blocking(move || {
            written.write_spec(&spec)?;
            let path = written.spec();
            let client = if spec.container.is_some() {
                &shims.guards.fork_client
            } else {
                shims.guards.host_fork_client()
            };
            Start::new(client, written, shim::SHIM, &path)
        });
        let mut start = start.await.map_err(|fault| CreateError::Here(with_causes(&fault)))?;
        let started = if is_restore {
            start.wait_within(RESTORE_TIMEOUT, "started").await
        } else {
            start.wait_for("started").await
        };
        let Err(GuardError { reason }) = started else { return Ok(start) };
        // The shim records an exit only if the workload itself could not start. Anything else is the host's fault.
        let has_exit = blocking(move || dir.read_exit()).await.is_ok_and(|exit| exit.is_some());
        Err(if has_exit { CreateError::Start(reason) } else { CreateError::Here(reason) })
    }

    /// Kills the shim and all processes of a sandbox whose start has failed, and waits until they are gone.
    pub(super) async fn kill(self: &Arc<Self>, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.guards.dismiss(sandbox_id).await?;
        leftovers::kill_all(self, sandbox_id, self.guards.dir(sandbox_id)).await
    }

    /// Adds what only the workload knows to the shim's account of its end.
    async fn complete(&self, sandbox_id: &str, ended: Ended) -> Result<Ended, RuntimeFault> {
        if self.is_container(sandbox_id) {
            let dir = self.guards.dir(sandbox_id);
            let layers = Arc::clone(&self.layers);
            let completed = blocking(move || {
                dir.read_spec().iter().flatten().for_each(|spec| layers.seal(spec));
                saved_container::with_record(&dir, ended)
            });
            return Ok(completed.await?);
        }
        if !self.runs_virtual_machines {
            return Ok(ended);
        }
        virtual_machine::with_record(self.guards.dir(sandbox_id), ended).await
    }

    /// Removes whatever a failed start has created.
    pub(super) async fn undo_start(self: &Arc<Self>, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.guards.dismiss(sandbox_id).await?;
        remove::clear(self, sandbox_id).await
    }

    /// The processes that lead to a running sandbox's counters.
    pub(super) async fn subject(&self, sandbox_id: &str) -> Result<Subject, ExecError> {
        let shim = self.guards.handle(sandbox_id).ok_or(ExecError::NotRunning)?.process();
        let dir = self.guards.dir(sandbox_id);
        let found = blocking(move || {
            let first = dir.read_first_process().ok()?.map(|first| first.pid);
            dir.read_spec().ok()?.zip(first.or_else(|| Some(Host::under(&shim).ok()??.pid)))
        });
        let (spec, member) = found.await.ok_or(ExecError::NotRunning)?;
        Ok(Subject { member, shim: Some((Arc::new(spec), shim)), marked: None })
    }

    /// See [`super::Lifecycle::release`].
    pub(super) async fn release(self: &Arc<Self>) {
        self.guards.release().await;
        let shims = Arc::clone(self);
        blocking(move || {
            shims.layers.complete_seals();
            shims.hierarchy.leave();
        })
        .await;
    }
}

/// The name of an agent's control groups. It includes the identity of the data directory, because another agent of this
/// host may have the same id, and in a container also the same path.
fn group_of(agent_id: &str, data_dir: &Path) -> Result<String, FileFault> {
    let dir = std::fs::metadata(data_dir).map_err(FileFault::of("inspect", data_dir))?;
    let place = crc32fast::hash(format!("{}:{}", dir.dev(), dir.ino()).as_bytes());
    Ok(format!("{agent_id}-{place:08x}"))
}

/// Notes when logs grow, until the runtime is released.
async fn timestamp_logs(shims: Arc<Shims>) {
    let mut ticks = tokio::time::interval(LOG_CHECK_INTERVAL);
    while shims.guards.unless_released(ticks.tick()).await.is_some() {
        let clock = Arc::clone(&shims.clock);
        blocking(move || clock.check_changed()).await;
    }
}

/// Checks in a child process whether namespaces can be created.
async fn probe(program: &Path) -> Result<(), String> {
    if !sandkeeper_agent_base::userns::is_root() {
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

impl Guarded for Shims {
    fn guards(&self) -> &Guards {
        &self.guards
    }

    fn watched(&self, sandbox_id: &str) {
        if !self.is_container(sandbox_id) {
            self.clock.add(self.guards.log(sandbox_id));
        }
    }

    /// Without an exit record, the shim was killed, so this kills any remaining processes.
    async fn how_it_ended(self: &Arc<Self>, sandbox_id: &str) -> Result<Option<Ended>, RuntimeFault> {
        let dir = self.guards.dir(sandbox_id);
        if let Some(ended) = shim_client::recorded_end(dir.clone()).await? {
            if self.is_container(sandbox_id) {
                return self.complete(sandbox_id, ended).await.map(Some);
            }
            // It may have started and exited between two checks. Register its log, so that the next check trims it.
            let clock = Arc::clone(&self.clock);
            let log = self.guards.log(sandbox_id);
            let checked = blocking(move || clock.check(&log)).await;
            if let Err(error) = checked {
                tracing::debug!(sandbox_id, %error, "cannot inspect the log of an exited sandbox");
            }
            return self.complete(sandbox_id, ended).await.map(Some);
        }
        leftovers::kill_all(self, sandbox_id, dir).await?;
        let reason = "vanished: the shim was killed, or the host was restarted".to_owned();
        self.complete(sandbox_id, Ended { exit_code: None, reason, ..Ended::default() }).await.map(Some)
    }

    /// The sandbox's mounts went with its last process.
    async fn release_volumes(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.volumes.release(sandbox_id);
        Ok(())
    }

    async fn traces(&self) -> Result<Traces, RuntimeFault> {
        let mut traces = self.guards.traces().await?;
        let work = self.guards.data_dir.join("work");
        blocking(move || {
            shim_client::note(&mut traces, &work, "working directory", &[""])?;
            Ok(traces)
        })
        .await
    }

    async fn clear(self: &Arc<Self>, sandbox_id: &str) -> Result<(), RuntimeFault> {
        remove::clear(self, sandbox_id).await
    }
}
