//! The causes in messages from peers. Releases before 0.4.0 send only a text, and this is the one place that reads it.

use crate::Reason;
use crate::v1::{self, ErrorCause, SandboxCause};

/// Why a sandbox is in its phase.
pub fn sandbox_cause(sandbox: &v1::Sandbox) -> SandboxCause {
    sent_or_translated(sandbox.cause(), &sandbox.reason)
}

/// The cause in an agent's report. If the report has none, the cause is derived from its reason.
pub fn report_cause(report: &v1::SandboxReport) -> SandboxCause {
    sent_or_translated(report.cause(), &report.reason)
}

fn sent_or_translated(sent: SandboxCause, reason: &str) -> SandboxCause {
    const PREFIXES: [(&str, SandboxCause); 5] = [
        ("idle for", SandboxCause::Idle),
        ("evicted: ", SandboxCause::Evicted),
        ("out of memory", SandboxCause::OutOfMemory),
        ("cannot save", SandboxCause::SaveFailed),
        ("the restored guest did not continue", SandboxCause::MemoryConsumed),
    ];
    if sent != SandboxCause::Unspecified {
        return sent;
    }
    let known = PREFIXES.into_iter().find_map(|(prefix, cause)| reason.starts_with(prefix).then_some(cause));
    known.unwrap_or(SandboxCause::Other)
}

/// Whether the last attempt of a transfer could not reach the store.
pub fn is_store_unavailable(transfer: &v1::Transfer) -> bool {
    transfer.store_unavailable.unwrap_or_else(|| transfer.error.contains(" is unavailable: "))
}

/// The cause of an error whose metadata names none. `code` is the reason in its `ErrorInfo`.
pub fn error_cause(code: &str, message: &str) -> ErrorCause {
    match Reason::from_name(code) {
        Reason::NotFoundInSandbox if message.starts_with("user ") || message.starts_with("group ") => {
            ErrorCause::NoSuchUser
        }
        Reason::NotFoundInSandbox if message.contains("no such file") => ErrorCause::NoSuchFile,
        Reason::InvalidOperation if message.ends_with("not a directory") => ErrorCause::NotADirectory,
        Reason::FailedPrecondition if message.contains("the capability \"commit\"") => ErrorCause::NeedsDisk,
        _ => ErrorCause::Unspecified,
    }
}

/// Whether a supervisor that does not know `marker` has tried to run it as a program.
pub fn has_run_marker(failure: &v1::TunnelFailure, marker: &str) -> bool {
    matches!(failure.kind(), v1::TunnelFailureKind::ProgramNotFound | v1::TunnelFailureKind::CanNotStart)
        && failure.reason.contains(marker)
}
