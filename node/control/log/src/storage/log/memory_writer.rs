//! The task that performs log operations on a [`MemoryDisk`]. It writes, syncs and acknowledges in the same order as `writer`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::block::BlockBuilder;
use super::memory_disk::{MemoryDisk, Scope, Write};
use super::meta::HistoryStart;
use super::shared::{Backend, Shared};
use super::tail::{Purge, Reads, Tail};
use super::writer::{Append, Operation, QUEUE};
use crate::storage::describe;

/// Small, so that short simulations also read from the disk.
const TAIL_CACHE_BYTES: usize = 16 << 10;

/// Opens the log on `disk`, and spawns its writer. The task ends with a shutdown, or when the queue has no senders.
pub(super) fn start(disk: &MemoryDisk, root: &Path, queue: mpsc::Receiver<Operation>) -> Arc<Shared> {
    // Opening a log makes all that it finds durable.
    disk.sync_now(Scope::All);
    let (tail, backend) = (Tail::new(&disk.bounds(), TAIL_CACHE_BYTES), Backend::Memory(disk.clone()));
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
            self.shared.counters.writer.begins();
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
            self.shared.counters.writer.ends();
            if self.shared.stop_cause().is_some() {
                queue.close();
            }
        }
        self.shared.stop("it was shut down");
    }

    /// Performs an operation and notifies its caller, who may be gone. An append only joins `group`.
    async fn perform(&self, operation: Operation, group: &mut Vec<Append>) {
        let (tail, disk) = (&self.shared.tail, &self.disk);
        let (begins, history) = (tail.indexes(Reads::History).start, disk.history_start());
        let done = match operation {
            Operation::Append(append) => return group.push(append),
            Operation::SaveVote { vote, done } => {
                disk.write(Write::Vote(vote));
                // Marking a vote as committed adds no promise, and is not synced.
                if tail.vote().is_none_or(|before| before.leader_id != vote.leader_id) {
                    self.sync(Scope::All).await;
                }
                disk.write(Write::Committed(tail.committed()));
                tail.set_vote(vote);
                done
            }
            Operation::Truncate { from, done, .. } => {
                disk.write(Write::Committed(tail.committed()));
                self.save(Write::Truncate(from)).await;
                done
            }
            Operation::Purge { upto, purge, done } => {
                let start = match purge {
                    Purge::Kept => history.unwrap_or(HistoryStart::of_log(begins)),
                    Purge::Cut => {
                        self.save(Write::Committed(tail.committed())).await;
                        HistoryStart::of_log(upto.index + 1)
                    }
                };
                disk.write(Write::History(start, Vec::new()));
                self.save(Write::Purged(upto)).await;
                done
            }
            Operation::Trim { start, done } => {
                if history.is_none_or(|now| now.index <= start.index) {
                    self.save(Write::History(start, Vec::new())).await;
                }
                done
            }
            Operation::Adopt { mut fetched, adopted } => {
                let fits =
                    fetched.end() == begins && disk.bounds().oldest.is_none_or(|oldest| oldest == begins);
                if fits {
                    self.save(Write::History(fetched.start(), fetched.take_entries())).await;
                    tail.adopt(fetched.start().index, fetched.end());
                }
                let _ = adopted.send(Ok((!fits).then_some(*fetched)));
                return;
            }
            Operation::Shutdown { done } => {
                self.save(Write::Committed(tail.committed())).await;
                self.shared.stop("it was shut down");
                done
            }
        };
        let _ = done.send(Ok(()));
    }

    /// Makes a group of appends durable with one sync, and acknowledges them.
    async fn commit(&self, group: Vec<Append>) {
        let Some(last) = group.last().map(|append| append.number) else { return };
        let written = self.write_entries(&group);
        match &written {
            Ok((entries, bytes)) => {
                if *entries > 0 {
                    self.sync(Scope::Journal).await;
                }
                self.shared.counters.appended(*entries, *bytes);
                self.shared.tail.kept(last);
            }
            Err(cause) => self.shared.stop(cause),
        }
        for append in group {
            append.callback.io_completed(written.clone().map(drop).map_err(io::Error::other));
        }
    }

    /// Returns the number of entries, and the bytes that they would take in the journal. Fails if one is too large.
    fn write_entries(&self, group: &[Append]) -> Result<(u64, u64), String> {
        let entries = || group.iter().flat_map(|append| &append.entries);
        let committed = self.shared.tail.committed();
        let blocks = BlockBuilder::blocks_of(entries(), committed).map_err(|error| describe(&error))?;
        for entry in entries() {
            self.disk.write(Write::Entry(entry.clone(), committed));
        }
        Ok((entries().count() as u64, blocks.iter().map(|block| block.value.len() as u64).sum()))
    }

    async fn save(&self, write: Write) {
        self.disk.write(write);
        self.sync(Scope::All).await;
        self.shared.set_history_start(self.disk.history_start());
    }

    async fn sync(&self, scope: Scope) {
        self.shared.counters.synced(self.disk.sync(scope).await);
    }
}
