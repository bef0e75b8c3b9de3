//! The messages on the runner's socket. A connection has one request and one response, framed as in [`crate::protocol`].
//!
//! Architecture invariant: runners outlive upgrades of the agent, so nothing here may be renamed or removed.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub(crate) const MAX_MESSAGE_BYTES: usize = 16 * 1024;

/// A path to the socket in an open directory. It fits a socket address however long the directory's path is.
pub(crate) fn socket_path(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}/vm.sock", directory.as_raw_fd()).into()
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    State,
    /// Waits until the VM has started.
    Started,
    /// After the response, the connection leads to the supervisor.
    Task,
    /// After the response, the connection leads to this port of the guest.
    Tcp(u16),
    Sync,
    Change(Change),
}

/// A change of state. Changes are applied one at a time, and complete even if the caller is gone.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Change {
    Pause,
    Resume,
    /// Only a failure has a response. On success, the runner records the key and exits.
    Save,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Response {
    Done(State),
    Refused(String),
    Failed(String),
}

/// The state of a VM whose runner is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It is booting or being restored.
    Starting,
    /// It is running.
    Running,
    /// Its CPUs are stopped.
    Paused,
    /// It is being saved. Afterwards the runner exits, or the VM is paused.
    Saving,
}
