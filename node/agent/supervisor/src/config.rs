//! The configuration that the agent passes to a new supervisor.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use nix::sys::signalfd::siginfo;
use serde::{Deserialize, Serialize};

use crate::message::Failure;
use crate::user::{User, read_regular};

/// A main command that runs no program. The sandbox waits, and exits with 0 on a signal for which [`ends_pause`] is true.
pub const PAUSE: &str = ":pause";

/// Whether a signal ends [`PAUSE`]. Only SIGTERM from the process's parent does, so that no command can end the sandbox.
/// For the first process of a PID namespace, the parent and all other processes outside have the id 0.
pub fn ends_pause(signal: &siginfo) -> bool {
    signal.ssi_signo == Signal::SIGTERM as u32 && signal.ssi_pid == std::os::unix::process::parent_id()
}

/// The configuration of a supervisor. It contains the sandbox's environment, which may hold secrets, so it must not be
/// passed in arguments.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Config {
    /// The program and arguments of the sandbox's main command. The supervisor forwards signals to it, and ends with it.
    /// Without one, the supervisor only serves tasks, until it is killed with SIGKILL.
    pub workload: Option<Vec<String>>,
    /// The whole environment of the workload, and the base of every command's.
    pub envs: BTreeMap<String, String>,
    /// The names of the variables that a command cannot override.
    pub protected_envs: Vec<String>,
    /// The working directory of the workload, the default for commands, and the base of relative paths.
    pub working_dir: PathBuf,
    /// The user of the workload, and the default for tasks. If `None`, everything runs as the supervisor's own user, and
    /// a task that names a user is refused.
    pub user: Option<User>,
    /// The groups of the sandbox's devices. A task has them whichever user it names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub device_groups: Vec<u32>,
    /// RLIMIT_DATA of the workload and of each command, in bytes.
    pub data_limit: Option<u64>,
    /// The workload's `oom_score_adj`. It should be between the supervisor's and that of tasks.
    pub workload_oom_score_adj: Option<i32>,
    /// The `oom_score_adj` of tasks. If `None`, it is the highest, so the kernel kills them before the workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_oom_score_adj: Option<i32>,
    /// Control group files with a line `oom_kill COUNT` for this sandbox. The first that has one is used to tell whether
    /// a process was killed for lack of memory.
    pub oom_counters: Vec<PathBuf>,
    /// A file of `NAME=VALUE` entries, each ended by NUL. Once it exists, it replaces `envs` for new tasks. They keep
    /// `HOME` unless it sets another.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub envs_file: Option<PathBuf>,
    /// The sandbox's loopback interface is not the host's, so the supervisor may serve the variables there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub own_network: bool,
    /// The sandbox is a container that can be saved. Its restore gives the orphans of commands to process 1.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub saveable: bool,
    /// The home volume, which keeps the records of the processes that start with the sandbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home: Option<PathBuf>,
    /// Commands behave as with `docker exec`: process 1 inherits their orphans, they get no variables of a login, a script
    /// needs `#!`, and the pipes that background processes hold are closed after Docker's delays.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub as_docker: bool,
}

impl Config {
    pub(crate) fn task_oom_score(&self) -> i32 {
        self.task_oom_score_adj.unwrap_or(1_000)
    }

    /// The user that a task names. See [`User::resolve`].
    pub(crate) fn resolve_user(&self, name: &str) -> Result<Option<User>, Failure> {
        Ok(User::resolve(name, self.user.as_ref())?.map(|user| user.with_groups(&self.device_groups)))
    }

    /// Applies [`Self::envs_file`].
    pub(crate) fn refreshed(mut self) -> Self {
        if let Some(text) = self.envs_file.as_deref().map(read_regular).filter(|text| !text.is_empty()) {
            self.envs.retain(|name, _| name == "HOME");
            let entries = text.split('\0').filter_map(|entry| entry.split_once('='));
            self.envs.extend(entries.map(|(name, value)| (name.to_owned(), value.to_owned())));
        }
        self
    }

    /// Whether the workload is [`PAUSE`].
    pub(crate) fn pauses(&self) -> bool {
        self.workload.as_ref().is_some_and(|command| *command == [PAUSE])
    }
}
