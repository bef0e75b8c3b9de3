//! Translates the texts that stood for causes before cluster version 18. No other module of this crate reads a reason.
//!
//! Old entries must apply as they always did, and a cluster of an older version still records only the text. These
//! texts therefore never change.

use crate::status::cause::{CauseKind, SaveState, StatusCause};

/// Begins the reason of [`CauseKind::Idle`].
pub(crate) const IDLE: &str = "idle for";
/// Begins the reason of [`CauseKind::Fork`].
pub(crate) const FORK: &str = "suspended for a fork";
/// Begins the reason of [`CauseKind::Expired`].
pub(crate) const EXPIRED: &str = "expired";
/// Ends the reason of [`CauseKind::Evicted`] under AUTO_RECREATE.
pub(crate) const NOT_RECREATED: &str = " (it is not recreated automatically)";
/// The advice for a request that alone exceeds a quota or a maximum.
pub(crate) const ASK_FOR_LESS: &str = "ask for less";
const SAVE_FAILED: &str = "; cannot save the memory: ";

/// The cause of a FAILED sandbox.
pub(crate) fn cause_of_failure(reason: &str) -> StatusCause {
    if reason.ends_with(NOT_RECREATED) {
        CauseKind::Evicted.into()
    } else if reason.starts_with("out of memory") {
        CauseKind::OutOfMemory.into()
    } else {
        StatusCause::default()
    }
}

/// The cause of a sandbox in any other phase.
pub(crate) fn cause_of(reason: &str) -> StatusCause {
    let prefixes = [(IDLE, CauseKind::Idle), (FORK, CauseKind::Fork), (EXPIRED, CauseKind::Expired)];
    let kind = prefixes.into_iter().find_map(|(prefix, kind)| reason.starts_with(prefix).then_some(kind));
    let save = if reason.contains(SAVE_FAILED) { SaveState::Failed } else { SaveState::Unsaved };
    StatusCause { kind: kind.unwrap_or_default(), save }
}

/// The reason of [`SaveState::Failed`].
pub(crate) fn with_failed_save(reason: &str, error: &str) -> String {
    format!("{reason}{SAVE_FAILED}{error}")
}

/// An agent begins its error with the same words.
pub(crate) fn without_save_prefix(error: &str) -> &str {
    error.strip_prefix(SAVE_FAILED.trim_start_matches("; ")).unwrap_or(error)
}

/// The released encoding of a quota's rejection has only its text.
pub(crate) fn is_permanent_objection(why: &str) -> bool {
    [ASK_FOR_LESS, "each sandbox needs", "its sandboxes must have"].iter().any(|part| why.contains(part))
}
