//! The state that the store, its readers and its threads share, and how a failure stops them all.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::databases::Databases;
use super::memory_disk::MemoryDisk;
use super::meta::HistoryStart;
use super::sled_directory::panic_message;
use super::stats::Counters;
use super::tail::Tail;
use crate::storage::{StorageError, describe};

/// Where readers find the entries that have left the tail.
pub(super) enum Backend {
    Files(Arc<Databases>),
    Memory(MemoryDisk),
}

/// The state that the store, the readers, the writer and the flusher share.
pub(super) struct Shared {
    /// The log directory.
    pub root: PathBuf,
    pub tail: Tail,
    pub backend: Backend,
    pub counters: Arc<Counters>,
    /// The recorded start of the history.
    history: Mutex<Option<HistoryStart>>,
    stopped: OnceLock<String>,
}

impl Shared {
    pub(super) fn new(
        root: &Path,
        tail: Tail,
        backend: Backend,
        counters: Arc<Counters>,
        history: Option<HistoryStart>,
    ) -> Self {
        Self {
            root: root.to_owned(),
            tail,
            backend,
            counters,
            history: Mutex::new(history),
            stopped: OnceLock::new(),
        }
    }

    /// Where the history begins, if that is recorded.
    pub(super) fn history_start(&self) -> Option<HistoryStart> {
        *self.history.lock()
    }

    pub(super) fn set_history_start(&self, start: Option<HistoryStart>) {
        *self.history.lock() = start;
    }

    /// Fails once a write has failed.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        self.stopped.get().map_or(Ok(()), |cause| Err(StorageError::Stopped { cause: cause.clone() }))
    }

    /// Why the store has stopped, if it has.
    pub(super) fn stop_cause(&self) -> Option<&str> {
        self.stopped.get().map(String::as_str)
    }

    /// Stops all reads and writes. The first cause is kept.
    pub(super) fn stop(&self, cause: &str) {
        // A second failure is a consequence of the first.
        let _ = self.stopped.set(cause.to_owned());
    }
}

/// Why a write of the log has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteFault {
    #[error("{}", describe(.0))]
    Storage(StorageError),
    #[error("the log writer panicked: {0}")]
    Panicked(String),
}

/// Runs `work` and turns a panic into an error: sled panics on some errors, and waiting callers must get a response.
pub(super) fn guarded<T>(work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, WriteFault> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => result.map_err(WriteFault::Storage),
        Err(panic) => Err(WriteFault::Panicked(panic_message(panic.as_ref()).to_owned())),
    }
}
