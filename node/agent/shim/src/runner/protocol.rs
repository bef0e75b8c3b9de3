//! The messages between the agent and a runner.
//!
//! The agent sends a [`Setup`], and then one [`Request`] at a time. The first file of a request is its own socket, on which
//! the agent gets a `Result<Report, String>`, after interim ones while a command runs.
//! That socket closes when all processes and mounts of the request are gone.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use oci_spec::runtime::LinuxSeccomp;
use sandkeeper_supervisor::User;
use serde::{Deserialize, Serialize};

use crate::Outcome;
use crate::enter::Host;

/// The size of a runner's files, including those that its compiler leaves. The decider reserves this much memory.
pub const FILES_BYTES: u64 = 256 << 20;
/// The paths at which a checker or an interactor finds the files that follow its standard streams.
pub const JURY_PATHS: [&str; 3] = ["/dev/shm/input", "/dev/shm/output", "/dev/shm/answer"];
/// The feedback directory of an ICPC validator, and the file in it that asks for another pass.
pub const FEEDBACK: &str = "/tmp/feedback/";
pub const NEXT_PASS: &str = "/tmp/feedback/nextpass.in";
/// The most data that [`Action::Save`] saves.
pub const SAVED_BYTES: u64 = 64 << 20;

/// What all runs of a runner share.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    /// The first process of the job's sandbox.
    pub sandbox: Host,
    /// The sandbox has a user namespace that the agent is not in.
    pub joins_users: bool,
    /// The runner is root only in a user namespace.
    pub is_unprivileged: bool,
    /// Each run gets a network of its own, with only loopback.
    pub is_offline: bool,
    pub user: User,
    pub envs: BTreeMap<String, String>,
    pub working_dir: PathBuf,
    /// The paths that the sandbox hides.
    pub masked: Vec<PathBuf>,
    pub open_files: u64,
    /// The agent's limit for a sandbox.
    pub processes: u64,
    /// The sandbox's CPU limit, or 0.
    pub cpu_millis: u64,
    /// The `oom_score_adj` of runs. `None`: the highest.
    #[serde(default)]
    pub oom_score: Option<i32>,
    pub seccomp: LinuxSeccomp,
}

/// Its files are its socket, the member lists of its control groups, and then those of the action.
#[derive(Serialize, Deserialize)]
pub struct Request {
    pub groups: usize,
    pub action: Action,
}

#[derive(Serialize, Deserialize)]
pub enum Action {
    /// Creates the working directory, and then each [`NewFile`] that arrives on the socket.
    Write,
    /// Its files are the standard streams, and optionally those of [`JURY_PATHS`]. It is killed when the agent shuts the
    /// socket down. After the report, each file to collect that exists is sent with its path.
    Run(Box<Run>),
    /// Archives the runner's files into its one file. That stays empty if an archive cannot reproduce them.
    Save,
    /// Unpacks such an archive. It must be the first action.
    Restore,
}

/// A file to create for [`Action::Write`]. The message carries its content as a file descriptor.
#[derive(Serialize, Deserialize)]
pub struct NewFile {
    pub path: String,
    pub executable: bool,
}

/// One run of a command.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Run {
    pub command: Vec<String>,
    pub limits: Limits,
    /// Later runs see its changes to the files.
    pub keeps_files: bool,
    /// Its standard input and output are joined to another run.
    pub is_interactive: bool,
    pub cpu: Option<usize>,
    pub collect: Vec<String>,
    /// Unless empty, these names in the working directory take the places of standard input and output.
    pub input_file: String,
    pub output_file: String,
    /// If set, it gets [`FEEDBACK`]. That is empty in pass 0, and later lacks only [`NEXT_PASS`].
    pub pass: Option<u32>,
}

/// Sizes are in bytes.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Limits {
    pub wall_time: Duration,
    pub cpu_time: Option<Duration>,
    pub memory: u64,
    pub stack: u64,
    pub processes: u64,
    pub file_size: Option<u64>,
    pub output: Option<u64>,
    /// Standard error does not count towards `output`.
    #[serde(default)]
    pub unlimited_stderr: bool,
}

impl Limits {
    /// When a run is killed, however long it has waited for the host.
    pub fn longest_wall_time(&self) -> Duration {
        self.wall_time + (self.wall_time * 30).clamp(Duration::from_mins(1), Duration::from_mins(10))
    }
}

/// What a run has used so far. Control groups, if there are any, have better figures for CPU and memory.
#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    /// `None` in an interim report.
    pub outcome: Option<Outcome>,
    pub wall_time: Duration,
    /// The part of `wall_time` in which a thread was running, or waiting for a CPU or for a page from the disk.
    pub active_time: Duration,
    pub cpu_time: Duration,
    pub peak_memory: u64,
    /// It has asked for more memory than the host has.
    pub has_huge_allocation: bool,
}
