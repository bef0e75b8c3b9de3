//! The task that performs log operations on a [`MemoryDisk`]. It writes, syncs and acknowledges in the same order as `writer`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::{Append, Operation, QUEUE};
use crate::raft_types::{LogId, Vote};
use crate::storage::log::block::BlockBuilder;
use crate::storage::log::fetched::FetchedLog;
use crate::storage::log::memory_disk::{MemoryDisk, Scope, Write};
use crate::storage::log::meta::HistoryStart;
use crate::storage::log::shared::{Backend, Shared};
use crate::storage::log::tail::{Purge, Reads, Tail};
use crate::storage::{StorageError, describe};

/// Small, so that short simulations also read from the disk.
const TAIL_CACHE_BYTES: usize = 16 << 10;

/// Opens the log on `disk`, and spawns its writer. The task ends with a shutdown, or when the queue has no senders.
pub(in crate::storage::log) fn start(
    disk: &MemoryDisk,
    root: &Path,
    queue: mpsc::Receiver<Operation>,
) -> Arc<Shared> {
    // Opening a log makes all that it finds durable.
    disk.sync_now(Scope::All);
    let tail = Tail::new(&disk.bounds(), TAIL_CACHE_BYTES);
    let backend = Backend::Memory(disk.clone());
    let shared = Arc::new(Shared::new(root, tail, backend, Arc::default(), disk.history_start()));
    tokio::spawn(MemoryWriter { shared: Arc::clone(&shared), disk: disk.clone() }.run(queue));
    shared
}

struct MemoryWriter {
    shared: Arc<Shared>,
    disk: MemoryDisk,
}

impl MemoryWriter {
    async fn run(self, mut queue: mpsc::Receiver<Operation>) {
        let mut received = Vec::new();
        while queue.recv_many(&mut received, QUEUE).await > 0 {
            self.shared.counters.writer.set_busy();
            let mut group = Vec::new();
            for operation in received.drain(..) {
                if !matches!(operation, Operation::Append(_)) {
                    self.commit(std::mem::take(&mut group)).await;
                }
                match self.shared.stop_cause() {
                    Some(cause) => operation.refuse(cause),
                    None => self.perform(operation, &mut group).await,
                }
            }
            self.commit(group).await;
            self.shared.counters.writer.set_idle();
            if self.shared.stop_cause().is_some() {
                queue.close();
            }
        }
        self.shared.stop("it was shut down");
    }

    /// Performs an operation and notifies its caller, who may be gone. An append only joins `group`.
    async fn perform(&self, operation: Operation, group: &mut Vec<Append>) {
        let (done, result) = match operation {
            Operation::Append(append) => return group.push(append),
            Operation::SaveVote { vote, done } => (done, self.save_vote(vote).await),
            Operation::Truncate { from, done, .. } => (done, self.truncate(from).await),
            Operation::Purge { upto, purge, done } => (done, self.purge(upto, purge).await),
            Operation::Trim { start, done } => (done, self.trim(start).await),
            Operation::Adopt { fetched, adopted } => {
                let _ = adopted.send(self.stop_on_error(self.adopt(*fetched).await));
                return;
            }
            Operation::Shutdown { done } => {
                let saved =
                    self.stop_on_error(self.save(Write::Committed(self.shared.tail.committed())).await);
                self.shared.stop("it was shut down");
                let _ = done.send(saved);
                return;
            }
        };
        let _ = done.send(self.stop_on_error(result));
    }

    /// A failure stops all reads and writes before any caller is notified.
    fn stop_on_error<T>(&self, result: io::Result<T>) -> Result<T, StorageError> {
        result.map_err(|error| {
            let cause = format!("cannot write {}: {error}", self.shared.root.display());
            self.shared.stop(&cause);
            StorageError::Stopped { cause }
        })
    }

    async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        let tail = &self.shared.tail;
        self.disk.write(Write::Vote(vote))?;
        // Marking a vote as committed adds no promise, and is not synced.
        if tail.vote().is_none_or(|before| before.leader_id != vote.leader_id) {
            self.sync(Scope::All).await?;
        }
        self.disk.write(Write::Committed(tail.committed()))?;
        tail.set_vote(vote);
        Ok(())
    }

    async fn truncate(&self, from: u64) -> io::Result<()> {
        self.disk.write(Write::Committed(self.shared.tail.committed()))?;
        self.save(Write::Truncate(from)).await
    }

    async fn purge(&self, upto: LogId, purge: Purge) -> io::Result<()> {
        let tail = &self.shared.tail;
        let start = match purge {
            Purge::Kept => {
                self.disk.history_start().unwrap_or(HistoryStart::of_log(tail.indexes(Reads::History).start))
            }
            Purge::Cut => {
                self.save(Write::Committed(tail.committed())).await?;
                HistoryStart::of_log(upto.index + 1)
            }
        };
        self.disk.write(Write::History(start, Vec::new()))?;
        self.save(Write::Purged(upto)).await
    }

    async fn trim(&self, start: HistoryStart) -> io::Result<()> {
        if self.disk.history_start().is_none_or(|now| now.index <= start.index) {
            self.save(Write::History(start, Vec::new())).await?;
        }
        Ok(())
    }

    /// Returns the entries if they do not end where the history starts.
    async fn adopt(&self, mut fetched: FetchedLog) -> io::Result<Option<FetchedLog>> {
        let begins = self.shared.tail.indexes(Reads::History).start;
        if fetched.end() != begins || self.disk.bounds().oldest.is_some_and(|oldest| oldest != begins) {
            return Ok(Some(fetched));
        }
        self.save(Write::History(fetched.start(), fetched.take_entries())).await?;
        self.shared.tail.adopt(fetched.start().index, fetched.end());
        Ok(None)
    }

    /// Makes a group of appends durable with one sync, and acknowledges them.
    async fn commit(&self, group: Vec<Append>) {
        let Some(last) = group.last().map(|append| append.number) else { return };
        let written = self.stop_on_error(self.write_entries(&group).await).map_err(|error| describe(&error));
        if written.is_ok() {
            self.shared.tail.kept(last);
        }
        for append in group {
            append.callback.io_completed(written.clone().map_err(io::Error::other));
        }
    }

    /// Also fails if an entry is too large for the journal.
    async fn write_entries(&self, group: &[Append]) -> io::Result<()> {
        let entries = || group.iter().flat_map(|append| &append.entries);
        let committed = self.shared.tail.committed();
        let blocks = BlockBuilder::blocks_of(entries(), committed);
        let blocks = blocks.map_err(|error| io::Error::other(describe(&error)))?;
        let bytes = blocks.iter().map(|block| block.value.len() as u64).sum();
        let count = entries().count() as u64;
        for entry in entries() {
            self.disk.write(Write::Entry(entry.clone(), committed))?;
        }
        if count > 0 {
            self.sync(Scope::Journal).await?;
        }
        self.shared.counters.appended(count, bytes);
        Ok(())
    }

    async fn save(&self, write: Write) -> io::Result<()> {
        self.disk.write(write)?;
        self.sync(Scope::All).await?;
        self.shared.set_history_start(self.disk.history_start());
        Ok(())
    }

    async fn sync(&self, scope: Scope) -> io::Result<()> {
        self.shared.counters.synced(self.disk.sync(scope).await?);
        Ok(())
    }
}
