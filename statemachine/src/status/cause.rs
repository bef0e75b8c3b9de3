//! Why a sandbox is in its phase. Decisions read this, and never the reason, which is text for people.
//!
//! Persisted: variants are append-only.

use serde::{Deserialize, Serialize};

/// The typed counterpart of a sandbox's reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusCause {
    /// What has led to the phase.
    pub kind: CauseKind,
    /// What has been saved of a frozen sandbox.
    pub save: SaveState,
}

/// What has led to a sandbox's phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CauseKind {
    /// Nothing that a decision depends on, such as a caller's command.
    #[default]
    Other,
    /// Its idle policy has suspended or stopped it, so its next use wakes it.
    Idle,
    /// A fork has suspended it, and will resume it.
    Fork,
    /// A stop has frozen it to copy its files.
    KeepingFiles,
    /// Its expiry terminates it.
    Expired,
    /// Its agent has evicted it. It is not recreated, because it would exhaust one agent after another.
    Evicted,
    /// The kernel has killed it for lack of memory.
    OutOfMemory,
    /// A drain has suspended it, to move it with its memory.
    Drain,
    /// It was suspended, and its processes have ended. A resume starts it with its files.
    Interrupted,
}

/// What has been saved of a sandbox since it was frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SaveState {
    /// Nothing yet.
    #[default]
    Unsaved,
    /// Its agent could not save its memory.
    Failed,
    /// Its [kept files](crate::SharedSpec::kept_files) are all that it has written.
    FilesKept,
}

/// A cause with its text.
#[derive(Clone)]
pub(crate) struct Reason {
    pub cause: StatusCause,
    pub text: String,
}

impl CauseKind {
    pub(crate) fn with(self, text: impl Into<String>) -> Reason {
        Reason { cause: self.into(), text: text.into() }
    }
}

impl From<CauseKind> for StatusCause {
    fn from(kind: CauseKind) -> Self {
        Self { kind, save: SaveState::Unsaved }
    }
}

impl<T: Into<String>> From<T> for Reason {
    fn from(text: T) -> Self {
        CauseKind::Other.with(text)
    }
}
