//! Processes that enter a sandbox from outside. Containers without a supervisor run their commands and copies this way.
//!
//! Frozen: it gets fixes, but nothing new. That applies to those commands and copies: add a task to the supervisor
//! instead, which [`super::supervisor`] reaches.

mod entered;

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::time::Duration;

pub(super) use entered::{start_copy, start_supervisor};
use sandkeeper_agent_base::message_error;
pub use sandkeeper_agent_shim::enter::FilesTask;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

/// The most queued signals and resizes of a command.
pub(super) const MAX_QUEUED_REQUESTS: usize = 16;

/// The command to run, and its options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecSpec {
    /// The program and its arguments; never empty.
    pub command: Vec<String>,
    /// Variables that extend or override the sandbox's environment.
    pub envs: BTreeMap<String, String>,
    /// An absolute path. Empty: that of the sandbox's main command.
    pub working_dir: String,
    /// It gets a terminal of this size.
    pub terminal: Option<Size>,
    /// Whether it reads the caller's input. Otherwise its standard input is empty. A terminal implies this.
    pub stdin: bool,
    /// The user in the sandbox. Empty: that of the sandbox's main command.
    pub user: String,
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The height.
    pub rows: u16,
    /// The width.
    pub columns: u16,
}

/// A request to a running command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecRequest {
    /// A signal for the command and the processes of its group.
    Signal(i32),
    /// Its terminal has a new size.
    Resize(Size),
}

/// Why a command does not run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExecError {
    /// The sandbox is not running here.
    #[error("the sandbox is not running")]
    NotRunning,
    /// This runtime does not support the request.
    #[error("{0}")]
    NotSupported(String),
    /// There is no such program in the sandbox.
    #[error("{0}")]
    NotFound(String),
    /// It could not be started.
    #[error("{0}")]
    CanNotStart(String),
    /// The sandbox has reached a limit.
    #[error("{0}")]
    TooMany(String),
}

message_error! {
    /// Why the exit status of a command is unknown.
    pub struct WaitError;
}

/// A command's exit code, or 128 plus the number of its signal.
pub type ExecEnd = Result<i32, WaitError>;

/// A running command. Dropping this signals it to stop, and kills it soon after.
pub struct Exec {
    /// Its standard input. Dropping this closes it, except for a terminal, where only Ctrl-D ends the input.
    pub stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// Its standard output, or all output of its terminal.
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
    /// Its standard error; `None` with a terminal.
    pub stderr: Option<Box<dyn AsyncRead + Send + Unpin>>,
    /// Sends it signals and resizes.
    pub requests: mpsc::Sender<ExecRequest>,
    /// Waits for its exit, and delivers `requests`. It must be polled continuously.
    pub end: Pin<Box<dyn Future<Output = ExecEnd> + Send>>,
    /// The total time to wait for output after its exit, because its children may keep the streams open.
    pub drain_timeout: Duration,
}

impl fmt::Debug for Exec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exec").field("terminal", &self.stderr.is_none()).finish_non_exhaustive()
    }
}
