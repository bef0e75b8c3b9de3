//! The files in a process sandbox's directory. They are the only state that agent and shim share.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::Process;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::lease::LeaseTerms;
use sandkeeper_agent_base::spec::{Environment, SandboxSpec};
use sandkeeper_system::unix_time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::cgroup::Group;
use super::container_spec::ContainerSpec;

/// The format of all records here. An agent reads those that an older one wrote: sandboxes outlive upgrades.
pub const VERSION: u32 = 1;

/// The directory of one process sandbox.
#[derive(Clone, Debug)]
pub struct SandboxDir(PathBuf);

/// `spec.json`: the shim's configuration. The agent writes it once, before it starts the shim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimSpec {
    /// The format.
    pub version: u32,
    /// The sandbox's spec.
    pub sandbox: SandboxSpec,
    /// The boot in which it was started. Nothing survives a reboot.
    pub boot_id: String,
    /// The program and its arguments. Empty only for a container.
    pub argv: Vec<String>,
    /// The whole environment.
    pub envs: Environment,
    /// Where the workload starts.
    pub working_dir: PathBuf,
    /// Where its output goes.
    pub log: PathBuf,
    /// The network namespace that it is started in; `None`: the machine's.
    #[serde(default)]
    pub network: Option<PathBuf>,
    /// The file for its /etc/resolv.conf. `None`: the host's.
    #[serde(default)]
    pub resolv_conf: Option<PathBuf>,
    /// Whether it gets namespaces of its own for processes, mounts, IPC and host name.
    pub namespaces: bool,
    /// The control groups that it is put into.
    pub groups: Vec<Group>,
    /// RLIMIT_NOFILE.
    pub open_files: u64,
    /// The agent's record of acknowledged heartbeats.
    #[serde(default)]
    pub lease_file: PathBuf,
    /// RLIMIT_DATA in bytes, if no control group limits memory. The name matches the records of running shims.
    #[serde(rename = "address_space")]
    pub data: Option<u64>,
    /// Its volume mounts. `None`: the agent has no volumes to mount or to hide.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<VolumeMounts>,
    /// The agent's TLS directory and join token file, which a sandbox with a mount namespace must not see.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub credentials: Vec<PathBuf>,
    /// Set if the workload is the runner of a virtual machine: the feature `machine=...` that the agent had at its start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Set if the workload is a container. `envs` is then the OCI runtime's, and the bundle describes the workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerSpec>,
}

impl ShimSpec {
    /// The name of the runtime that wrote it.
    pub fn runtime(&self) -> &'static str {
        if self.machine.is_some() {
            "qemu"
        } else if self.container.is_some() {
            "oci"
        } else {
            "process"
        }
    }
}

/// The changes to a process sandbox's mount namespace for volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMounts {
    /// The directory with all volumes of the agent, which the sandbox must not see.
    pub hidden: PathBuf,
    /// A directory that may be covered while the mounts are prepared.
    pub staging: PathBuf,
    /// The sandbox's own volumes, in mount order.
    pub binds: Vec<Bind>,
    /// The paths in `hidden` that the runner of a virtual machine opens. Their mounts stay, and `hidden` is not covered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needed: Vec<PathBuf>,
}

/// A bind mount of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    /// The volume's top directory on the host.
    pub source: PathBuf,
    /// The mount path in the sandbox.
    pub target: PathBuf,
    /// The sandbox cannot write to it.
    pub read_only: bool,
}

/// `guard.json`: the configuration of a container's guard. The agent writes it once, before it starts the guard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardSpec {
    /// The format.
    pub version: u32,
    /// The container, which has the sandbox's id.
    pub container_id: String,
    /// The boot in which it was started.
    pub boot_id: String,
    /// The agent's record of acknowledged heartbeats.
    pub lease_file: PathBuf,
    /// Where its output goes.
    pub log: PathBuf,
    /// The size at which the log is rotated, in bytes.
    pub log_bytes: u64,
    /// The control groups that count out-of-memory kills.
    pub groups: Vec<Group>,
    /// containerd's socket.
    pub containerd: PathBuf,
    /// containerd's namespace.
    pub namespace: String,
    /// The image's stop signal.
    pub stop_signal: i32,
    /// containerd must deliver the stop signal, because it would kill the host process, such as a virtual machine.
    #[serde(default)]
    pub by_containerd: bool,
}

/// `task.json`: the container's first process. The agent writes it once containerd has created it, and then sends
/// SIGHUP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRecord {
    /// The format.
    pub version: u32,
    /// Its process id.
    pub pid: i32,
}

/// `instructions.json`: the settings that may change. The agent replaces it atomically, and then sends SIGHUP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instructions {
    /// The format.
    pub version: u32,
    /// When the shim ends the sandbox by itself.
    pub expires_at: Option<BootTime>,
    /// When the sandbox must be dead without contact with a leader.
    pub lease: Option<LeaseTerms>,
    /// When these terms began. Gaps between acknowledgements that ended before then do not break the lease.
    #[serde(default)]
    pub leased_since: BootTime,
    /// The time between SIGTERM and SIGKILL.
    pub grace: Duration,
}

/// `shim.json`: identifies the shim's process. The shim writes it before it starts anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimProcess {
    /// The format.
    pub version: u32,
    /// Its process id.
    pub pid: i32,
    /// Its start time in kernel ticks since boot. With the id, this identifies one process.
    pub start_ticks: u64,
    /// It thaws a frozen sandbox when it ends it. Shims and guards of release 0.1.0 do not.
    #[serde(default)]
    pub thaws: bool,
}

/// `exit.json`: how the sandbox ended. The shim writes it last, when no process of the sandbox is left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The format.
    pub version: u32,
    /// How the workload ended.
    pub outcome: Outcome,
    /// The shim stopped it because it expired.
    pub expired: bool,
    /// The shim killed it because its lease expired.
    #[serde(default)]
    pub lease_over: bool,
    /// The kernel killed one of its processes for lack of memory.
    pub out_of_memory: bool,
    /// The sandbox had not reached its own memory limit then, so the shortage was outside it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub below_memory_limit: bool,
    /// The exit time in Unix nanoseconds, by this host's clock.
    pub unix_nanos: u64,
}

/// How a workload ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It exited with this code.
    Exited(i32),
    /// This signal killed it.
    Signalled(i32),
    /// It never started, or has no meaningful exit code. The text says why.
    Failed(String),
}

impl ShimProcess {
    /// The process with this id, if there is one. Reads /proc.
    pub fn find(pid: i32) -> Option<Self> {
        let stat = Process::new(pid).and_then(|process| process.stat()).ok()?;
        Some(Self { version: VERSION, pid, start_ticks: stat.starttime, thaws: true })
    }

    /// Whether it has not exited. Reads /proc.
    pub fn is_running(&self) -> bool {
        let stat = Process::new(self.pid).and_then(|process| process.stat());
        stat.is_ok_and(|stat| {
            // A process shows as a zombie once its main thread has exited, even if other threads still run.
            stat.starttime == self.start_ticks && (stat.state != 'Z' || stat.num_threads > 1)
        })
    }

    /// Sends it a signal, if it is still the same process. Reads /proc.
    pub fn signal(&self, signal: Signal) {
        let same = Process::new(self.pid)
            .and_then(|process| process.stat())
            .is_ok_and(|stat| stat.starttime == self.start_ticks);
        if same {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }
}

impl Outcome {
    /// Converts containerd's exit status, which is 128 plus the number for a signal. Only SIGKILL can force the first
    /// process of a namespace to exit.
    pub fn of_container(status: u32) -> Self {
        const KILLED: u32 = 128 + Signal::SIGKILL as u32;
        match status {
            KILLED => Self::Signalled(Signal::SIGKILL as i32),
            code => Self::Exited(i32::try_from(code).unwrap_or(i32::MAX)),
        }
    }
}

impl Instructions {
    /// Sets the expiry and the lease that a leader has sent.
    pub fn update(&mut self, expires_at: Option<BootTime>, lease: Option<LeaseTerms>) {
        self.expires_at = expires_at;
        if self.lease != lease {
            // New terms come from a leader for which this generation is current. So the sandbox was not
            // reassigned under the old terms, and only the new ones count.
            self.lease = lease;
            self.leased_since = BootTime::now();
        }
    }
}

impl ExitRecord {
    /// A record with the current time, for a workload that exited by itself.
    pub fn now(outcome: Outcome) -> Self {
        let unix_nanos = u64::try_from(unix_time::now().as_nanos()).unwrap_or(u64::MAX);
        Self {
            version: VERSION,
            outcome,
            expired: false,
            lease_over: false,
            out_of_memory: false,
            below_memory_limit: false,
            unix_nanos,
        }
    }
}

impl SandboxDir {
    /// The directory at this path.
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// The directory that has this file, such as `spec.json`.
    pub(crate) fn containing(file: &Path) -> Self {
        Self(file.parent().unwrap_or(Path::new("/")).to_owned())
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The path of `spec.json`.
    pub fn spec(&self) -> PathBuf {
        self.0.join("spec.json")
    }

    /// The path of the FIFO whose only writer is the shim.
    pub fn alive(&self) -> PathBuf {
        self.0.join("alive")
    }

    /// The path of the file that has the shim's standard error.
    pub fn stderr_file(&self) -> PathBuf {
        self.0.join("shim.err")
    }

    /// The path of `guard.json`.
    pub fn guard(&self) -> PathBuf {
        self.0.join("guard.json")
    }

    /// The path of the FIFO that a container's output comes through.
    pub fn output(&self) -> PathBuf {
        self.0.join("output")
    }

    /// The path of the FIFO on which a container's supervisor reports its start.
    pub fn start_report(&self) -> PathBuf {
        self.0.join("start")
    }

    /// The path of a container's OCI spec.
    pub fn oci_config(&self) -> PathBuf {
        self.0.join("config.json")
    }

    /// The OCI runtime's state directory.
    pub fn oci_state(&self) -> PathBuf {
        self.0.join("state")
    }

    /// Writes `first.json`, which identifies the first process of a container that a shim has started.
    pub fn write_first_process(&self, process: &ShimProcess) -> Result<(), FileFault> {
        write(&self.0.join("first.json"), process, Durability::UntilReboot)
    }

    /// Reads `first.json`.
    pub fn read_first_process(&self) -> io::Result<Option<ShimProcess>> {
        read(&self.0.join("first.json"))
    }

    /// Creates or removes the empty file `frozen`.
    pub fn mark_frozen(&self, frozen: bool) -> Result<(), FileFault> {
        let path = self.0.join("frozen");
        if frozen {
            std::fs::write(&path, "").map_err(FileFault::of("create", &path))
        } else {
            files::remove(&path)
        }
    }

    /// Whether the sandbox may be frozen.
    pub fn is_marked_frozen(&self) -> bool {
        self.0.join("frozen").exists()
    }

    /// Writes `guard.json`.
    pub fn write_guard(&self, spec: &GuardSpec) -> Result<(), FileFault> {
        write(&self.guard(), spec, Durability::UntilReboot)
    }

    /// Reads `guard.json`.
    pub fn read_guard(&self) -> io::Result<Option<GuardSpec>> {
        read(&self.guard())
    }

    /// Writes `task.json`.
    pub fn write_task(&self, task: TaskRecord) -> Result<(), FileFault> {
        write(&self.0.join("task.json"), &task, Durability::UntilReboot)
    }

    /// Reads `task.json`.
    pub fn read_task(&self) -> io::Result<Option<TaskRecord>> {
        read(&self.0.join("task.json"))
    }

    /// Writes `spec.json`.
    pub fn write_spec(&self, spec: &ShimSpec) -> Result<(), FileFault> {
        write(&self.spec(), spec, Durability::UntilReboot)
    }

    /// Replaces `instructions.json`.
    pub fn write_instructions(&self, instructions: &Instructions) -> Result<(), FileFault> {
        write(&self.0.join("instructions.json"), instructions, Durability::UntilReboot)
    }

    /// Reads `instructions.json`.
    pub fn read_instructions(&self) -> io::Result<Option<Instructions>> {
        read(&self.0.join("instructions.json"))
    }

    /// Writes `shim.json`.
    pub fn write_process(&self, process: &ShimProcess) -> Result<(), FileFault> {
        write(&self.0.join("shim.json"), process, Durability::UntilReboot)
    }

    /// Reads `shim.json`.
    pub fn read_process(&self) -> io::Result<Option<ShimProcess>> {
        read(&self.0.join("shim.json"))
    }

    /// Writes `exit.json`, durably: an exit status is never lost.
    pub fn write_exit(&self, exit: &ExitRecord) -> Result<(), FileFault> {
        write(&self.0.join("exit.json"), exit, Durability::Durable)
    }

    /// Reserves disk space for `exit.json`, because the disk may fill up, possibly through this sandbox.
    pub fn reserve_exit(&self) -> Result<(), FileFault> {
        files::reserve(&self.0.join("exit.json"))
    }

    /// Reads `exit.json`.
    pub fn read_exit(&self) -> io::Result<Option<ExitRecord>> {
        read(&self.0.join("exit.json"))
    }

    /// Reads `spec.json`. `None` if it is missing or empty. A power cut can leave an unsynced file empty, and no
    /// workload survives that.
    pub fn read_spec(&self) -> io::Result<Option<ShimSpec>> {
        read(&self.spec())
    }
}

/// Replaces a record in JSON.
pub fn write<T: Serialize>(path: &Path, record: &T, durability: Durability) -> Result<(), FileFault> {
    let content =
        serde_json::to_vec_pretty(record).expect("records have no maps with keys that JSON can't have");
    files::replace(path, &content, durability)
}

/// The fields common to all records.
#[derive(Deserialize)]
struct Format {
    version: u32,
}

/// Reads a record in JSON. `None` if there is none, or an empty one, or zeros, which a power cut may leave.
pub fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let content = files::read_if_there(path).map_err(|fault| fault.source)?;
    let Some(content) = content.filter(|content| content.iter().any(|byte| *byte != 0)) else {
        return Ok(None);
    };
    let bad =
        |what: String| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {what}", path.display()));
    // Check the version first, because a newer format may not parse.
    let Format { version } = serde_json::from_slice(&content).map_err(|error| bad(error.to_string()))?;
    if version > VERSION {
        return Err(bad(format!(
            "the file has format {version}, but this version reads formats up to {VERSION}; upgrade \
             sandkeeper"
        )));
    }
    serde_json::from_slice(&content).map(Some).map_err(|error| bad(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 1 records. Newer agents must read them, because sandboxes outlive upgrades.
    const SPEC_1: &str = include_str!("golden-spec-1.json");
    const EXIT_1: &str = include_str!("golden-exit-1.json");

    #[test]
    fn records_of_format_1_are_still_read() {
        let dir = tempfile::tempdir().unwrap();
        let records = SandboxDir::new(dir.path().to_owned());
        std::fs::write(records.spec(), SPEC_1).unwrap();
        std::fs::write(dir.path().join("exit.json"), EXIT_1).unwrap();
        let spec = records.read_spec().unwrap().unwrap();
        assert_eq!((spec.sandbox.generation, spec.argv[0].as_str(), spec.groups.len()), (2, "sleep", 1));
        let exit = records.read_exit().unwrap().unwrap();
        assert_eq!((exit.outcome, exit.expired), (Outcome::Signalled(9), true));
    }

    #[test]
    fn volumes_are_recorded_only_for_a_sandbox_that_has_them() {
        let without: ShimSpec = serde_json::from_str(SPEC_1).unwrap();
        assert!(!serde_json::to_string(&without).unwrap().contains("volumes"));
        let golden = include_str!("golden-spec-1-volumes.json");
        let written = serde_json::to_value(serde_json::from_str::<ShimSpec>(golden).unwrap()).unwrap();
        let golden: serde_json::Value = serde_json::from_str(golden).unwrap();
        assert_eq!(written["volumes"], golden["volumes"]);
        assert_eq!(written["sandbox"]["volumes"], golden["sandbox"]["volumes"]);
    }

    #[test]
    fn a_newer_format_is_refused_whatever_else_is_new() {
        let dir = tempfile::tempdir().unwrap();
        let records = SandboxDir::new(dir.path().to_owned());
        for record in [EXIT_1.replace("\"version\": 1", "\"version\": 2"), r#"{"version":2}"#.to_owned()] {
            std::fs::write(dir.path().join("exit.json"), record).unwrap();
            let error = records.read_exit().unwrap_err().to_string();
            assert!(
                error.contains("exit.json: the file has format 2, but this version reads formats up to 1"),
                "{error}"
            );
        }
    }

    #[test]
    fn power_cut_remains_read_as_missing_and_garbage_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let records = SandboxDir::new(dir.path().to_owned());
        assert_eq!(records.read_spec().unwrap(), None);
        std::fs::write(records.spec(), "").unwrap();
        assert_eq!(records.read_spec().unwrap(), None);
        std::fs::write(records.spec(), [0; 700]).unwrap();
        assert_eq!(records.read_spec().unwrap(), None);
        std::fs::write(records.spec(), "{").unwrap();
        assert!(records.read_spec().unwrap_err().to_string().contains("spec.json"));
    }
}
