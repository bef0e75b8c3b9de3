//! The thread that performs log operations in order. It passes durable entries to the [`Flusher`].

pub(super) mod flusher;
pub(super) mod memory;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot};

use self::flusher::{Flusher, Group};
use super::block;
use super::database::Database;
use super::databases::{Databases, Removed};
use super::end::{EndFile, EndRecord};
use super::fetched::FetchedLog;
use super::journal::{Journal, JournalStart};
use super::meta::{HistoryStart, Meta};
use super::newest::into_journal;
use super::options::{LogOptions, Step};
use super::shared::{Shared, guarded};
use super::tail::{Purge, Reads};
use crate::raft_types::{LogEntry, LogId, TypeConfig, Vote};
use crate::storage::StorageError;
use crate::storage::files::failed;

/// How many operations may wait for the disk.
pub(super) const QUEUE: usize = 1024;

/// The approximate limit of entry bytes per fdatasync, so that the first entry is not acknowledged too late.
const GROUP_BYTES: usize = 4 << 20;

/// Notifies the caller of an operation.
pub(super) type Done = oneshot::Sender<Result<(), StorageError>>;

/// Entries that are to become durable.
pub(super) struct Append {
    pub entries: Vec<LogEntry>,
    /// Its number, see [`super::tail::Tail::append`].
    pub number: u64,
    pub callback: IOFlushed<TypeConfig>,
}

/// An operation on the log's disk.
pub(super) enum Operation {
    Append(Append),
    SaveVote {
        vote: Vote,
        done: Done,
    },
    /// Removes the entries from `from` on, which follow `after`.
    Truncate {
        from: u64,
        after: Option<LogId>,
        done: Done,
    },
    /// Records that Raft does not need the entries up to `upto`.
    Purge {
        upto: LogId,
        purge: Purge,
        done: Done,
    },
    /// Removes the history before `start`.
    Trim {
        start: HistoryStart,
        done: Done,
    },
    /// Makes fetched entries the beginning of the history.
    Adopt {
        fetched: Box<FetchedLog>,
        /// Returns the entries if they cannot be adopted.
        adopted: oneshot::Sender<Result<Option<FetchedLog>, StorageError>>,
    },
    Shutdown {
        done: Done,
    },
}

impl Operation {
    /// Fails the operation, because the store has stopped.
    pub(super) fn refuse(self, cause: &str) {
        match self {
            Self::Append(append) => {
                let error = StorageError::Stopped { cause: cause.to_owned() };
                append.callback.io_completed(Err(error.into()));
            }
            Self::SaveVote { done, .. }
            | Self::Truncate { done, .. }
            | Self::Purge { done, .. }
            | Self::Trim { done, .. }
            | Self::Shutdown { done } => {
                let _ = done.send(Err(StorageError::Stopped { cause: cause.to_owned() }));
            }
            Self::Adopt { adopted, .. } => {
                let _ = adopted.send(Err(StorageError::Stopped { cause: cause.to_owned() }));
            }
        }
    }
}

/// The writer's state.
pub(super) struct Writer {
    pub shared: Arc<Shared>,
    pub databases: Arc<Databases>,
    pub options: LogOptions,
    pub meta: Meta,
    pub end: EndFile,
    /// A durable copy of `current`. It starts where `current` does, or where the next database will.
    pub journal: Journal,
    pub reaper: Sender<Removed>,
    /// The newest database, which is not durable; none between two of them.
    pub current: Option<Arc<Database>>,
    pub flusher: Flusher,
    /// The last entry on the disk.
    pub last: Option<LogId>,
}

impl Writer {
    /// Processes the queue until the store is shut down or dropped, or a write fails. After a failure, rejects
    /// operations until all senders are gone.
    pub(super) fn run(mut self, mut queue: mpsc::Receiver<Operation>) {
        let mut waiting = VecDeque::new();
        while let Some(operation) = queue.blocking_recv() {
            waiting.push_back(operation);
            while waiting.len() < QUEUE
                && let Ok(operation) = queue.try_recv()
            {
                waiting.push_back(operation);
            }
            while let Some(operation) = waiting.pop_front() {
                if let Operation::Shutdown { done } = operation {
                    self.finish(done);
                    return refuse(&mut queue, waiting, "it was shut down");
                }
                self.shared.counters.writer.set_busy();
                let performed = self.perform(operation, &mut waiting);
                self.shared.counters.writer.set_idle();
                if let Err(cause) = performed {
                    tracing::error!(cause, "cannot write the log; this node must stop");
                    // Dropping a sled database flushes it, which would retry the failed write.
                    self.databases.abandon();
                    std::mem::forget((self.meta, self.current));
                    return refuse(&mut queue, waiting, &cause);
                }
            }
        }
        let (done, _) = oneshot::channel();
        self.finish(done);
    }

    /// Performs an operation and notifies its caller. An error is fatal.
    fn perform(&mut self, operation: Operation, waiting: &mut VecDeque<Operation>) -> Result<(), String> {
        match operation {
            Operation::Append(append) => self.perform_appends(append, waiting),
            Operation::SaveVote { vote, done } => self.attempt_and_notify(done, |writer| {
                writer.meta.save_vote(vote)?;
                writer.end.note(writer.end_record())?;
                writer.shared.tail.set_vote(vote);
                let term = vote.leader_id.term;
                let voted_for = vote.leader_id.voted_for;
                tracing::info!(term, voted_for, elected = vote.committed, "stored the vote");
                Ok(())
            }),
            Operation::Truncate { from, after, done } => {
                self.attempt_and_notify(done, |writer| writer.truncate(from, after))
            }
            Operation::Purge { upto, purge, done } => {
                self.attempt_and_notify(done, |writer| writer.purge(upto, purge))
            }
            Operation::Trim { start, done } => self.attempt_and_notify(done, |writer| writer.trim(start)),
            Operation::Adopt { fetched, adopted } => {
                let mut is_adopted = false;
                let result = self.attempt(|writer| {
                    is_adopted = writer.adopt(&fetched)?;
                    Ok(())
                });
                let response = result.clone().map(|()| (!is_adopted).then_some(*fetched));
                // The caller may be gone. The adoption still holds.
                let _ = adopted.send(response.map_err(|cause| StorageError::Stopped { cause }));
                result
            }
            Operation::Shutdown { .. } => unreachable!("the loop handles shutdown"),
        }
    }

    /// Group commit: also takes the appends that are queued directly after this one.
    fn perform_appends(&mut self, first: Append, waiting: &mut VecDeque<Operation>) -> Result<(), String> {
        let mut group = Group { committed: self.shared.tail.committed(), ..Group::default() };
        let mut callbacks = Vec::with_capacity(waiting.len() + 1);
        let mut next = Some(Operation::Append(first));
        while let Some(Operation::Append(Append { entries, number, callback })) = next {
            group.bytes += entries.iter().map(block::weight).sum::<usize>();
            group.appends.push(entries);
            group.last = number;
            callbacks.push(callback);
            next = waiting
                .pop_front_if(|next| matches!(next, Operation::Append(_)) && group.bytes < GROUP_BYTES);
        }
        let written = self.attempt(|writer| writer.write(&group));
        for callback in callbacks {
            callback.io_completed(written.clone().map_err(io::Error::other));
        }
        written?;
        self.attempt(|writer| writer.keep(group))
    }

    /// Runs `work`, and sends its result to the caller.
    fn attempt_and_notify(
        &mut self,
        done: Done,
        work: impl FnOnce(&mut Self) -> Result<(), StorageError>,
    ) -> Result<(), String> {
        let result = self.attempt(work);
        // The caller may have been cancelled. Its operation still takes effect.
        let _ = done.send(result.clone().map_err(|cause| StorageError::Stopped { cause }));
        result
    }

    /// Runs `work`. A failure stops all reads and writes before any caller is notified.
    fn attempt<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, StorageError>) -> Result<T, String> {
        // An earlier write of the flusher may have failed since.
        let result = guarded(|| {
            self.shared.check()?;
            work(self)
        })
        .map_err(|fault| fault.to_string());
        if let Err(cause) = &result {
            self.shared.stop(cause);
        }
        result
    }

    /// Makes appends durable, so that they can be acknowledged.
    fn write(&mut self, group: &Group) -> Result<(), StorageError> {
        let entries = || group.appends.iter().flatten();
        let blocks = group.blocks()?;
        if let Some(first) = blocks.first()
            && let Some(last) = entries().next_back()
        {
            // A log that is empty may begin anywhere.
            if self.current.is_none() && self.journal.start().first != first.first {
                self.begin_journal(first.first)?;
            }
            self.journal.append(&blocks)?;
            self.last = Some(last.log_id);
            self.end.note(self.end_record())?;
        }
        let bytes = blocks.iter().map(|block| block.value.len() as u64).sum();
        self.shared.counters.appended(entries().count() as u64, bytes);
        Ok(())
    }

    /// Passes durable entries on to the newest database.
    fn keep(&mut self, group: Group) -> Result<(), StorageError> {
        if let Some(first) = group.appends.iter().flatten().next() {
            let current = match &self.current {
                Some(current) => Arc::clone(current),
                None => self.begin_database(first.log_id.index)?,
            };
            self.flusher.put(&current, group)?;
        }
        if self.journal.bytes() >= self.options.database_bytes { self.seal() } else { Ok(()) }
    }

    /// Makes the newest database durable, and restarts the journal after it.
    fn seal(&mut self) -> Result<(), StorageError> {
        self.flusher.catch_up()?;
        if let Some(current) = self.current.take() {
            current.sync()?;
            self.step(Step::DatabaseSealed)?;
            self.begin_journal(self.last.map_or(0, |last| last.index + 1))?;
            self.databases.close_sealed(current);
        }
        Ok(())
    }

    /// Restarts the journal at `first`. Database entries from there on are ignored, even after a crash.
    fn begin_journal(&mut self, first: u64) -> Result<(), StorageError> {
        self.journal.begin(JournalStart::new(first));
        self.end.save(self.end_record())
    }

    fn begin_database(&mut self, first: u64) -> Result<Arc<Database>, StorageError> {
        let database = self.databases.create(first)?;
        self.step(Step::DatabaseCreated)?;
        Ok(Arc::clone(self.current.insert(database)))
    }

    /// Removes the entries from `from` on. The truncation is first recorded atomically, so a start can finish it after
    /// a crash.
    fn truncate(&mut self, from: u64, after: Option<LogId>) -> Result<(), StorageError> {
        self.flusher.catch_up()?;
        self.last = after;
        if let Some(current) = self.current.clone().filter(|current| current.first() < from) {
            // Save this first, or a start after a crash would report the truncated entries as lost.
            self.end.save(self.end_record())?;
            self.journal.truncate(from)?;
            self.step(Step::TruncationRecorded)?;
            return current.truncate(from);
        }
        self.current = None;
        let begun = self.journal.start().first;
        let committed = self.shared.tail.committed();
        self.begin_journal(from)?;
        self.step(Step::TruncationRecorded)?;
        for first in self.databases.beginning_at_or_after(from) {
            self.discard(first)?;
            self.step(Step::TruncatedDatabase)?;
        }
        let Some(newest) = self.databases.newest() else {
            self.last = None;
            return Ok(());
        };
        if from == begun || !into_journal(&self.databases, &mut self.journal, from, committed)? {
            return Ok(());
        }
        self.step(Step::TakenBack)?;
        self.end.save(self.end_record())?;
        self.databases.forget_places(newest)?;
        let newest = self.databases.get(newest)?;
        self.current.insert(newest).truncate(from)
    }

    /// Purged entries stay as history if they are contiguous with the remaining log.
    fn purge(&mut self, upto: LogId, purge: Purge) -> Result<(), StorageError> {
        let begins = self.shared.tail.indexes(Reads::History).start;
        let history = match purge {
            Purge::Kept => self.meta.history.unwrap_or(HistoryStart::of_log(begins)),
            Purge::Cut => HistoryStart::of_log(upto.index + 1),
        };
        if purge == Purge::Cut {
            // History that is fetched later may have a different entry at the last index.
            self.end.save(EndRecord { durable: None, ..self.end_record() })?;
        }
        self.meta.save_purged(upto, history)?;
        self.shared.set_history_start(self.meta.history);
        self.step(Step::PurgeRecorded)?;
        match purge {
            Purge::Kept => Ok(()),
            Purge::Cut => self.remove_before(upto.index + 1),
        }
    }

    fn trim(&mut self, start: HistoryStart) -> Result<(), StorageError> {
        // A later purge may have run first and removed more.
        if self.meta.history.is_some_and(|now| now.index > start.index) {
            return Ok(());
        }
        self.meta.save_history(start)?;
        self.shared.set_history_start(self.meta.history);
        self.step(Step::TrimRecorded)?;
        self.remove_before(start.index)
    }

    /// Adopts fetched databases if they still end where the history starts. Moves them into place, newest first, and
    /// then records the adoption. After a crash in between, they are removed as if purged.
    fn adopt(&mut self, fetched: &FetchedLog) -> Result<bool, StorageError> {
        let begins = self.shared.tail.indexes(Reads::History).start;
        let oldest = self.databases.oldest();
        if fetched.end() != begins || oldest.is_some_and(|oldest| oldest != begins) {
            return Ok(false);
        }
        self.flusher.catch_up()?;
        self.databases.take_over(fetched.databases())?;
        self.step(Step::FetchedMoved)?;
        self.meta.save_history(fetched.start())?;
        if oldest.is_none() {
            self.last = self.databases.end()?;
        }
        self.shared.set_history_start(self.meta.history);
        self.shared.tail.adopt(fetched.start().index, fetched.end());
        Ok(true)
    }

    /// Removes the databases that hold only entries before `index`, with one fsync that delays appends. The new start
    /// is already recorded, so a restart removes any leftovers.
    fn remove_before(&mut self, index: u64) -> Result<(), StorageError> {
        let Some(upto) = index.checked_sub(1) else { return Ok(()) };
        let ended = self.databases.ending_at_or_before(upto, self.last.map(|last| last.index));
        // The flusher touches only the newest database, and waiting for its whole batch would delay appends.
        if self.current.as_ref().is_some_and(|current| ended.contains(&current.first())) {
            self.flusher.catch_up()?;
            self.current = None;
        }
        for removed in self.databases.remove_all(&ended)? {
            self.reap(removed);
        }
        if self.databases.newest().is_some() {
            return Ok(());
        }
        self.last = None;
        self.begin_journal(index)
    }

    fn discard(&self, first: u64) -> Result<(), StorageError> {
        if let Some(removed) = self.databases.remove(first)? {
            self.reap(removed);
        }
        Ok(())
    }

    fn reap(&self, removed: Removed) {
        // The reaper outlives this thread. If it is gone anyway, the next start deletes the directory.
        let _ = self.reaper.send(removed);
    }

    /// The record of what is durable now. It never names a truncated entry: see [`Writer::truncate`].
    fn end_record(&self) -> EndRecord {
        EndRecord {
            durable: self.last,
            committed: self.shared.tail.committed(),
            vote: self.meta.vote,
            journal: Some(self.journal.start()),
        }
    }

    fn step(&self, step: Step) -> Result<(), StorageError> {
        let at = self.current.as_ref().map_or("log".into(), |current| current.first().to_string());
        self.options.hooks.at_step(step).map_err(failed("continue with", at.as_ref()))
    }

    /// Records where the log ends, and closes everything.
    fn finish(mut self, done: Done) {
        let result = self.attempt(|writer| {
            writer.flusher.catch_up()?;
            writer.end.save(writer.end_record())
        });
        match result {
            Ok(()) => {
                self.shared.stop("it was shut down");
                // sled flushes on drop, and panics if that fails. All required data is already written.
                let _ = guarded(|| {
                    self.databases.close();
                    drop((self.current, self.meta));
                    Ok(())
                });
                let _ = done.send(Ok(()));
            }
            Err(cause) => {
                self.databases.abandon();
                std::mem::forget((self.meta, self.current));
                let _ = done.send(Err(StorageError::Stopped { cause }));
            }
        }
    }
}

/// Fails all remaining operations with the cause.
fn refuse(queue: &mut mpsc::Receiver<Operation>, mut waiting: VecDeque<Operation>, cause: &str) {
    queue.close();
    while let Some(operation) = waiting.pop_front().or_else(|| queue.blocking_recv()) {
        operation.refuse(cause);
    }
}
