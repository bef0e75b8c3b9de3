//! The log store as openraft sees it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use parking_lot::Mutex;
use sandkeeper_async::try_blocking;
use sandkeeper_failpoints::{Bug, planted};
use tokio::sync::{mpsc, oneshot};

use super::fetched::FetchedLog;
use super::memory_disk::MemoryDisk;
use super::meta::HistoryStart;
use super::options::LogOptions;
use super::reader::LogReader;
use super::reaper::ReaperThread;
use super::shared::{Backend, Shared};
use super::stats::{Counters, LogStats};
use super::tail::Truncation;
use super::writer::{Append, Done, Operation, QUEUE};
use super::{databases, open, reaper, writer};
use crate::raft_types::{LogEntry, LogId, TypeConfig, Vote};
use crate::storage::StorageError;
use crate::storage::files::failed;

/// Raft's log and vote on this node's disk.
///
/// A clone is another handle on the same store; only openraft writes. All methods may be called on the runtime:
/// what blocks runs on threads of its own.
///
/// No method has a deadline, because there is no alternative to waiting for the disk. A leader that waits too long
/// ([`LogStore::unfinished_for`]) transfers leadership (`raft::node::hung_disk`).
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
    operations: mpsc::Sender<Operation>,
    options: LogOptions,
    threads: Arc<Mutex<Vec<JoinHandle<()>>>>,
    /// Held while an operation is built and queued, so that the writer runs operations in the order of their admission.
    turn: Arc<Mutex<()>>,
}

impl LogStore {
    /// Opens the log in `dir` (`DATA/log`), creating it if it is not there. Blocks: call it off the runtime.
    ///
    /// # Errors
    /// On an I/O error; if the log is corrupt, has a hole or lost entries that were durable; if a later version
    /// of this program wrote it.
    pub fn open(dir: &Path, options: LogOptions) -> Result<Self, StorageError> {
        let counters = Arc::new(Counters::default());
        let ReaperThread { removals, thread: reaper } =
            reaper::start(Arc::clone(&counters)).map_err(failed("start a thread for", dir))?;
        let writer = open::open(dir, options.clone(), counters, removals)?;
        let shared = Arc::clone(&writer.shared);
        let (operations, queue) = mpsc::channel(QUEUE);
        let thread = thread::Builder::new().name("log-writer".to_owned()).spawn(move || writer.run(queue));
        let thread = thread.map_err(failed("start a thread for", dir))?;
        let threads = Arc::new(Mutex::new(vec![thread, reaper]));
        Ok(Self { shared, operations, options, threads, turn: Arc::default() })
    }

    /// Opens the log on a simulated disk. Its writer is a task of the current runtime. `dir` is not created, and only
    /// names the log in messages.
    pub fn in_memory(disk: &MemoryDisk, dir: &Path) -> Self {
        let (operations, queue) = mpsc::channel(QUEUE);
        let shared = writer::memory::start(disk, dir, queue);
        let options = LogOptions::default();
        Self { shared, operations, options, threads: Arc::default(), turn: Arc::default() }
    }

    /// Whether there ever was a log in `dir`.
    pub fn is_there(dir: &Path) -> bool {
        dir.join(databases::META).exists()
    }

    /// A reader. It sees what is appended at once, and outlives the store (then its reads fail).
    pub fn reader(&self) -> LogReader {
        LogReader::new(Arc::clone(&self.shared))
    }

    /// Removes the history before `start`, unless Raft still needs it. Only whole databases are deleted; earlier
    /// entries in the oldest remaining one become unreadable.
    ///
    /// # Errors
    /// On an I/O error, now or earlier.
    pub async fn trim_history(&self, start: HistoryStart) -> Result<(), StorageError> {
        self.shared.check()?;
        self.perform(|done| self.shared.tail.trim(start.index).then_some(Operation::Trim { start, done }))
            .await
    }

    /// Starts collecting entries from a peer, from `start` on. They take effect when [adopted](Self::adopt). Only one
    /// collection may exist at a time. Blocks: call it off the runtime.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn begin_fetch(&self, start: HistoryStart) -> Result<FetchedLog, StorageError> {
        let in_memory = matches!(self.shared.backend, Backend::Memory(_));
        FetchedLog::begin(&self.shared.root, start, &self.options, in_memory)
    }

    /// Prepends verified entries to the history, atomically even across a crash. Returns them if they no longer end
    /// where the history starts, because a snapshot was installed meanwhile.
    ///
    /// # Errors
    /// On an I/O error, now or earlier.
    pub async fn adopt(&self, fetched: FetchedLog) -> Result<Option<FetchedLog>, StorageError> {
        self.shared.check()?;
        let Ok(permit) = self.operations.reserve().await else {
            return Err(self.gone());
        };
        let (adopted, outcome) = oneshot::channel();
        permit.send(Operation::Adopt { fetched: Box::new(fetched), adopted });
        outcome.await.unwrap_or_else(|_| Err(self.gone()))
    }

    /// The log directory.
    pub fn folder(&self) -> &Path {
        &self.shared.root
    }

    /// How long the writer has made no progress: neither an fsync nor its operation has finished. `None` if it is idle.
    pub fn unfinished_for(&self) -> Option<Duration> {
        self.shared.counters.unfinished_for()
    }

    /// What was done since the store was opened.
    pub fn stats(&self) -> LogStats {
        self.shared.counters.snapshot()
    }

    /// Finishes queued writes, closes the databases and stops the threads. Later calls fail. Dropping the last clone
    /// does the same, but reports no errors.
    ///
    /// # Errors
    /// If the last write failed, or one before it.
    pub async fn shutdown(&self) -> Result<(), StorageError> {
        let result = self.perform(|done| Some(Operation::Shutdown { done })).await;
        let threads = std::mem::take(&mut *self.threads.lock());
        let joined =
            try_blocking(move || threads.into_iter().map(JoinHandle::join).filter(Result::is_err).count());
        match joined.await {
            Ok(0) => result,
            _ => Err(StorageError::Stopped { cause: "one of its threads panicked".to_owned() }),
        }
    }

    #[cfg(test)]
    pub(super) fn threads(&self) -> &Mutex<Vec<JoinHandle<()>>> {
        &self.threads
    }

    /// Queues an operation, if there is one, and waits for it. It is built only after a queue slot is reserved, so
    /// cancelling earlier has no effect.
    async fn perform(&self, operation: impl FnOnce(Done) -> Option<Operation>) -> Result<(), StorageError> {
        let Ok(permit) = self.operations.reserve().await else {
            return Err(self.gone());
        };
        let (done, outcome) = oneshot::channel();
        {
            let _turn = self.turn.lock();
            let Some(operation) = operation(done) else { return Ok(()) };
            permit.send(operation);
        }
        outcome.await.unwrap_or_else(|_| Err(self.gone()))
    }

    /// The error for a writer that has stopped.
    fn gone(&self) -> StorageError {
        let unknown = || StorageError::Stopped { cause: "its writer has stopped".to_owned() };
        self.shared.check().err().unwrap_or_else(unknown)
    }

    async fn enqueue(
        &self,
        entries: Vec<LogEntry>,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), (StorageError, IOFlushed<TypeConfig>)> {
        if let Err(error) = self.shared.check() {
            return Err((error, callback));
        }
        // Reserve the slot first, so that cancelling here has no effect.
        let Ok(permit) = self.operations.reserve().await else {
            return Err((self.gone(), callback));
        };
        let mut callback = Some(callback);
        let queued = self.shared.tail.append(entries, |entries, number| {
            if let Some(mut callback) = callback.take() {
                if planted(Bug::AckBeforeFlush) {
                    std::mem::replace(&mut callback, IOFlushed::noop()).io_completed(Ok(()));
                }
                permit.send(Operation::Append(Append { entries, number, callback }));
            }
        });
        match (queued, callback) {
            (Err(error), Some(callback)) => Err((error, callback)),
            _ => Ok(()),
        }
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        self.shared.check()?;
        Ok(self.shared.tail.log_state())
    }

    async fn get_log_reader(&mut self) -> LogReader {
        self.reader()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        Ok(self.perform(|done| Some(Operation::SaveVote { vote, done })).await?)
    }

    /// Written with the next block or record, so a crash may restore an older value.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared.check()?;
        self.shared.tail.set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.shared.check()?;
        Ok(self.shared.tail.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        match self.enqueue(entries, callback).await {
            Ok(()) => Ok(()),
            Err((error, callback)) => {
                let error = io::Error::from(error);
                callback.io_completed(Err(io::Error::other(error.to_string())));
                Err(error)
            }
        }
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.shared.check()?;
        let truncate = |done| {
            let Truncation { from, after } = self.shared.tail.truncate(last_log_id)?;
            Some(Operation::Truncate { from, after, done })
        };
        Ok(self.perform(truncate).await?)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.shared.check()?;
        let purge = |done| {
            let purge = self.shared.tail.purge(log_id)?;
            Some(Operation::Purge { upto: log_id, purge, done })
        };
        Ok(self.perform(purge).await?)
    }
}
