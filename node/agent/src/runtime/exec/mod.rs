//! Processes that enter a sandbox from outside. Containers without a supervisor run their commands and copies this way.

mod entered;

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

pub(crate) use crate::shim::enter::FilesTask;
pub(super) use entered::{start_copy, start_supervisor};

/// Signals and new sizes that wait at most for the command's attendant.
pub(super) const REQUESTS: usize = 16;

/// What is to run, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecSpec {
    /// The program and its arguments; never empty.
    pub command: Vec<String>,
    /// Beside the sandbox's own environment, and instead of what that has under the same names.
    pub envs: BTreeMap<String, String>,
    /// An absolute path; empty: that of the sandbox's own command.
    pub working_dir: String,
    /// It gets a terminal of this size.
    pub terminal: Option<Size>,
    /// It reads what the caller sends; else its standard input is empty. With a terminal it always does.
    pub stdin: bool,
    /// Whose it is, as the sandbox knows users; empty: that of the sandbox's own command.
    pub user: String,
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// How high.
    pub rows: u16,
    /// How wide.
    pub columns: u16,
}

/// What a running command can be told.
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
    /// The sandbox does not run here.
    #[error("the sandbox is not running")]
    NotRunning,
    /// This runtime can't do that.
    #[error("{0}")]
    NotSupported(String),
    /// There is no such program in the sandbox.
    #[error("{0}")]
    NotFound(String),
    /// It could not be started.
    #[error("{0}")]
    CanNotStart(String),
}

/// How a command ended: its exit code, or 128 and the signal's number; or why that is not known.
pub type ExecEnd = Result<i32, String>;

/// A command that runs. When it is dropped the command is ended: asked to first, and killed soon.
pub struct Exec {
    /// Its standard input. When this is dropped, it ends; but for a terminal, which has no end but Ctrl-D.
    pub stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// Its standard output, or all output of its terminal.
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
    /// Its standard error; `None` with a terminal.
    pub stderr: Option<Box<dyn AsyncRead + Send + Unpin>>,
    /// What it is told.
    pub requests: mpsc::Sender<ExecRequest>,
    /// Waits for its end, and stands between it and `requests`: to be polled all the time.
    pub end: Pin<Box<dyn Future<Output = ExecEnd> + Send>>,
    /// After its end others that it has started may still hold its output: so long it is waited for what comes, in all.
    pub silence: Duration,
}

impl fmt::Debug for Exec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exec").field("terminal", &self.stderr.is_none()).finish_non_exhaustive()
    }
}
