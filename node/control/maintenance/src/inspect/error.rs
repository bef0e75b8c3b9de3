//! Why a data directory can't be inspected.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::log::HistoryError;
use sandkeeper_statemachine::Revision;
use tokio::task::JoinError;

/// Why a state can't be shown.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The directory has no control node identity.
    #[error("{} is not the data directory of a control node: it has no node.toml{}", dir.display(), instead(near))]
    NotADataDirectory {
        /// The directory.
        dir: PathBuf,
        /// Data directories of control nodes directly below it.
        near: Vec<PathBuf>,
    },
    /// A process uses it.
    #[error(
        "data directory {} is in use by another process (pid {pid}): stop the node first, or inspect a copy of the \
         directory", dir.display()
    )]
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// The process id from the lock file, or "unknown".
        pid: String,
    },
    /// A file or directory of the data directory can't be read.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// What was attempted, as in "cannot … PATH".
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The log, which is read from a copy, can't be copied.
    #[error("cannot copy {} to {} (set TMPDIR to choose the directory for copies)", from.display(), to.display())]
    Copy {
        /// In the data directory.
        from: PathBuf,
        /// In the directory for temporary files.
        to: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Identity, snapshots or the bounds of the log can't be read.
    #[error("cannot read the data directory")]
    Storage(#[from] StorageError),
    /// The log can't be read to the end.
    #[error("cannot read the log{}", up_to(*reached))]
    Log {
        /// The last revision before that.
        reached: Option<Revision>,
        /// The cause.
        source: StorageError,
    },
    /// An entry of the log can't be applied: the history is corrupt.
    #[error("cannot apply log entry {index} (term {term}): {what}{}", up_to(Some(*reached)))]
    Entry {
        /// The index of the entry.
        index: u64,
        /// Its term.
        term: u64,
        /// The cause.
        what: String,
        /// The revision before it.
        reached: Revision,
    },
    /// Log entries that lead to the revision are missing.
    #[error("log entries {from} to {} are neither in the log nor in a readable snapshot{}", end - 1, listed(problems))]
    Gap {
        /// The first entry that is missing.
        from: u64,
        /// The index after the last missing entry.
        end: u64,
        /// What is wrong with the snapshots.
        problems: Vec<String>,
    },
    /// The revision is older than what is kept.
    #[error("revision {at} is no longer retained; the oldest available revision is {oldest}")]
    TooOld {
        /// The revision that was asked for.
        at: Revision,
        /// The oldest that can be shown.
        oldest: Revision,
    },
    /// The revision is newer than this disk's committed history.
    #[error(
        "revision {at} is not available; the newest revision known to be committed in this data directory is \
         {newest}{}",
        more(*not_known_committed)
    )]
    TooNew {
        /// The revision that was asked for.
        at: Revision,
        /// The newest that can be shown.
        newest: Revision,
        /// The number of later entries that are not known to be committed.
        not_known_committed: u64,
    },
    /// It was cancelled.
    #[error("interrupted")]
    Cancelled,
    /// A part of this program failed.
    #[error("reading the data directory failed: {0}")]
    Failed(String),
}

fn instead(near: &[PathBuf]) -> String {
    if near.is_empty() {
        return String::new();
    }
    let near: Vec<_> = near.iter().map(|path| path.display().to_string()).collect();
    format!("; it contains these data directories: {}", near.join(", "))
}

fn up_to(reached: Option<Revision>) -> String {
    reached.map_or_else(String::new, |reached| format!(" (the state is available up to revision {reached})"))
}

fn listed(problems: &[String]) -> String {
    problems.iter().flat_map(|problem| ["; ", problem]).collect()
}

fn more(entries: u64) -> String {
    match entries {
        0 => String::new(),
        1 => "; 1 later log entry is not known to be committed".to_owned(),
        entries => format!("; {entries} later log entries are not known to be committed"),
    }
}

/// The error for a directory without an identity. Suggests subdirectories, in case it is a whole cluster's directory.
pub(super) fn no_identity(dir: &Path) -> InspectError {
    if let Err(source) = fs::read_dir(dir) {
        return InspectError::Io { action: "read", path: dir.to_owned(), source };
    }
    // This is only a hint, so ignore listing errors.
    let below = fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok).map(|entry| entry.path());
    let mut near: Vec<_> = below.filter(|path| path.join("node.toml").is_file()).collect();
    near.sort();
    InspectError::NotADataDirectory { dir: dir.to_owned(), near }
}

/// A task ended without a result. sled panics on some errors.
pub(super) fn panicked(error: JoinError) -> InspectError {
    let text = error.to_string();
    let Ok(panic) = error.try_into_panic() else { return InspectError::Failed(text) };
    InspectError::Failed(panic_message(&*panic))
}

pub(super) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it panicked").to_owned()
}

/// Converts the `io::Error` of openraft's store trait. The data requested through it is already in memory.
pub(super) fn log_state(error: &io::Error) -> InspectError {
    InspectError::Failed(error.to_string())
}

pub(super) fn log(error: HistoryError, reached: Option<Revision>) -> InspectError {
    match error {
        HistoryError::Fault(source) => InspectError::Log { reached, source },
        HistoryError::Purged { .. } => InspectError::Failed(error.to_string()),
    }
}
