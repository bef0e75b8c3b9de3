//! The traits of a [`Runtime`], and their implementations: `native` (the runtimes `process` and `oci`), `containerd`, `qemu` and
//! `simulated`. `native` and `qemu` share `child_workload`, and `oci` and `containerd` share `container`.

mod child_workload;
mod container;
pub mod containerd;
pub mod exec;
mod images;
mod kept_layers;
mod liveness;
pub mod native;
pub mod oci;
pub(crate) mod oom_score;
pub mod qemu;
mod saved_container;
mod shim_client;
pub mod simulated;
mod stats;
pub mod supervisor;
#[cfg(test)]
mod tests;
mod traits;
mod volumes;
mod waiting;

use std::fmt::Display;
use std::path::{Path, PathBuf};

use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::message_error;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::{Order, Phase};
use sandkeeper_agent_images::{ContainerdFault, ImageError};
use sandkeeper_agent_network::NetworkFault;

use self::exec::ExecError;
pub use self::kept_layers::{KeptLayers, LayerId};
pub use self::liveness::Liveness;
pub use self::shim_client::{Guards, Swept, describe as describe_exit};
pub use self::stats::{Counters, Footprint, Meter, Subject};
pub use self::traits::{Lifecycle, Measurement, Resources, Runtime, Suspension, Tasks};
pub use self::volumes::{SandboxVolumes, clean_up_volumes};

const CANNOT_BUILD: &str = "only the oci runtime can build images";
const CANNOT_COMMIT: &str = "only the oci runtime can copy a container without a disk";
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
        Self::processes(sandbox_id, &what)
    }

    /// Something is wrong with the processes of this sandbox.
    fn processes(sandbox_id: &str, what: &(impl Display + ?Sized)) -> Self {
        Self::Processes { sandbox_id: sandbox_id.to_owned(), what: what.to_string() }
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
    /// The writable layer to continue with is gone. Nothing of the sandbox is left.
    #[error("{0}")]
    LayerLost(String),
    /// The start failed, and may have left something behind.
    #[error(transparent)]
    Fault(#[from] RuntimeFault),
}

impl CreateError {
    /// For `map_err`: blames this host for `error`.
    fn here(error: impl Display) -> Self {
        Self::Here(error.to_string())
    }
}

impl From<SpecRefusal> for CreateError {
    fn from(refusal: SpecRefusal) -> Self {
        Self::Start(refusal.reason)
    }
}

message_error! {
    /// Why a job or a build was not run to a result.
    pub struct JobError;
}

message_error! {
    /// Why a sandbox has no log.
    pub struct LogError;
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
    /// See [`Ended::is_eviction`].
    pub evicted: bool,
}

impl Recovered {
    /// A sandbox that ended while no agent was running.
    pub fn exited(order: Order, ended: &Ended) -> Self {
        let exit_code = ended.exit_code;
        let reason = ended.status_reason(&order.spec);
        let phase = Phase::Exited { exit_code, reason, saved_memory: ended.memory_to_resume() };
        let evicted = ended.is_eviction(&order.spec);
        Self { order, phase, expired: ended.expired, lease_over: ended.lease_over, evicted }
    }
}

/// The error for a task that only a supervisor can run.
pub fn needs_supervisor() -> ExecError {
    let reason = "this sandbox has no supervisor, so it supports only plain exec and cp; if release 0.1.0 started it, \
                  restart it with `sandkeeper reset`, which keeps only its volumes";
    ExecError::NotSupported(reason.to_owned())
}

/// Rejects a working directory, command or environment that no runtime can use.
fn validate_command(spec: &SandboxSpec) -> Result<(), SpecRefusal> {
    if !spec.working_dir.is_empty() && !Path::new(&spec.working_dir).is_absolute() {
        return Err(format!("working directory {:?} is not an absolute path", spec.working_dir).into());
    }
    let words = spec.command.iter().chain(&spec.args);
    let variables = spec.variables().flat_map(|(name, value)| [name, value]);
    if words.chain(variables).any(|text| text.contains('\0')) {
        return Err("the command or an environment variable contains a NUL byte".into());
    }
    match spec.variables().map(|(name, _)| name).find(|name| name.is_empty() || name.contains('=')) {
        Some(name) => Err(format!("{name:?} is not a valid environment variable name").into()),
        None => Ok(()),
    }
}
