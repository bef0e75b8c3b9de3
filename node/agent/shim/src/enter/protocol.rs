//! The messages between the agent and the processes that enter a sandbox.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::spec::Environment;
use serde::{Deserialize, Serialize};

use super::Host;
use crate::cgroup::Group;

/// A task, and the sandbox to run it in.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The first process of the sandbox's namespaces. `None`: it shares the host's.
    pub host: Option<Host>,
    /// The sandbox's control groups.
    pub groups: Vec<Group>,
    /// RLIMIT_NOFILE.
    pub open_files: u64,
    /// The task.
    pub task: Task,
}

/// What to do in a sandbox.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Leave a supervisor in the background, which accepts connections from standard input.
    Supervise {
        /// The supervisor's whole environment.
        envs: Environment,
    },
    /// Copy files to standard output or from standard input. This needs no program in the sandbox.
    Copy {
        /// The base of relative paths.
        working_dir: PathBuf,
        /// What to copy.
        files: FilesTask,
    },
    /// Copy files of a container that does not run to standard output.
    ReadLayer {
        /// Its root file system.
        overlay: Overlay,
        /// The source, as an absolute path.
        path: PathBuf,
    },
}

/// A copy of files, as a tar stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilesTask {
    /// Out of the sandbox.
    Read {
        /// The source.
        path: PathBuf,
    },
    /// Into the sandbox.
    Write {
        /// The destination.
        path: PathBuf,
        /// The destination must be an existing directory.
        into_directory: bool,
    },
}

/// A report to the agent, sent as one line of JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Report {
    /// The task is running.
    Started,
    /// The task could not be started. Nothing is running.
    Failed(String),
    /// The task exited with this code.
    Exited(i32),
    /// The task was killed by this signal.
    Signalled(i32),
}

impl Report {
    /// Sends the report. A closed socket is not an error.
    pub(super) fn send(&self, mut socket: &UnixStream) {
        let mut line = serde_json::to_vec(self).expect("reports contain no maps");
        line.push(b'\n');
        // One write, so that a reader never sees a partial line.
        let _ = socket.write_all(&line);
    }
}
