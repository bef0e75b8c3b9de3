//! The messages that the supervisor sends.

use std::fmt::Display;
use std::io;

use nix::errno::Errno;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

/// How many bytes of standard input a caller may send ahead of the acknowledgements: 20 MB/s at a round trip of 50 ms.
pub const STDIN_WINDOW: usize = 1024 * 1024;
/// A longer reason is truncated. Reasons quote paths and names that the caller chose.
const MAX_REASON_BYTES: usize = 2048;

/// Why a task failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) kind: TunnelFailureKind,
    pub(crate) reason: String,
    pub(crate) cause: v1::ErrorCause,
}

impl Failure {
    pub(crate) fn new(kind: TunnelFailureKind, reason: impl Into<String>) -> Self {
        let mut reason = reason.into();
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        Self { kind, reason, cause: v1::ErrorCause::Unspecified }
    }

    /// The task is newer than this supervisor, or is not meant for one.
    pub(crate) fn not_supported() -> Self {
        let reason =
            "the sandbox's supervisor does not support this request; restart the sandbox to upgrade it";
        Self::new(TunnelFailureKind::NotSupported, reason)
    }

    /// A system call that was needed to start a task has failed. `what` reads like "cannot create a pipe".
    pub(crate) fn cannot_start(what: impl Display, error: impl Into<io::Error>) -> Self {
        let error = error.into();
        let (kind, cause) = match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EAGAIN) => {
                let cause = "the sandbox has reached its limit of processes; stop some, or raise `processes` on its agent";
                (TunnelFailureKind::TooMany, cause.to_owned())
            }
            Some(Errno::EMFILE) => {
                (TunnelFailureKind::TooMany, format!("{error}; stop some commands, or use more sandboxes"))
            }
            Some(Errno::ENOMEM) => (
                TunnelFailureKind::TooMany,
                format!("{error}; stop some commands, or raise the sandbox's `--memory`"),
            ),
            Some(Errno::ENFILE) => (TunnelFailureKind::TooMany, error.to_string()),
            _ => (TunnelFailureKind::CanNotStart, error.to_string()),
        };
        Self::new(kind, format!("{what}: {cause}"))
    }
}

/// A failed connection.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(TunnelFailureKind::Unspecified, error.to_string())
    }
}

impl From<Failure> for v1::TunnelUp {
    fn from(Failure { kind, reason, cause }: Failure) -> Self {
        Self {
            failure: Some(v1::TunnelFailure { kind: kind.into(), reason, cause: cause.into() }),
            ..Self::default()
        }
    }
}

pub(crate) fn output(output: Output) -> v1::TunnelUp {
    v1::TunnelUp { output: Some(v1::ExecOutput { output: Some(output) }), ..Default::default() }
}

/// The first message of a task.
pub(crate) fn started(process: Option<v1::Process>, offset: u64) -> Output {
    Output::Started(v1::ExecStarted {
        stdin_window: STDIN_WINDOW as u64,
        process,
        offset,
        applies_job_setup: true,
    })
}

/// The last message of a task that runs no program.
pub(crate) fn exited(exit_code: i32) -> Output {
    Output::Exited(v1::ExecExited { exit_code, usage: None })
}
