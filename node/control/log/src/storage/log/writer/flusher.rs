//! The thread that compresses durable entries and inserts them into the newest database, while the writer syncs the next
//! appends.
//!
//! Appends are batched first: the journal has them, and readers find them in the tail. So a single append wakes no thread, and
//! blocks are full however the entries arrived.
//!
//! Every other operation on that database first calls [`Flusher::catch_up`], which preserves the order of operations.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::raft_types::{LogEntry, LogId};
use crate::storage::StorageError;
use crate::storage::files::failed;
use crate::storage::log::block::{BlockBuilder, EncodedBlock};
use crate::storage::log::database::Database;
use crate::storage::log::options::BACKGROUND_WRITE_BYTES;
use crate::storage::log::shared::{Shared, guarded};

/// The writer blocks while more than this is queued: the size of the largest group of appends.
const WAITING_BYTES: usize = 4 << 20;

/// A batch is this fraction of the tail cache, about eighty blocks by default. [`Database::reserve`] pays off only for many
/// blocks.
const BATCH_DIVISOR: usize = 4;

/// Consecutive durable appends.
#[derive(Default)]
pub(in crate::storage::log) struct Group {
    /// The entries of each append. They are passed on as they are, because freeing them would take a tenth of the writer's time.
    pub appends: Vec<Vec<LogEntry>>,
    /// The number of the last one, see [`crate::storage::log::tail::Tail::append`].
    pub last: u64,
    /// The last log id known to be committed when the group was written.
    pub committed: Option<LogId>,
    /// Of all entries, by [`crate::storage::log::block::weight`].
    pub bytes: usize,
}

impl Group {
    fn extend(&mut self, mut next: Self) {
        self.appends.append(&mut next.appends);
        self.last = next.last;
        self.committed = next.committed;
        self.bytes += next.bytes;
    }

    /// Its entries as blocks.
    pub(in crate::storage::log) fn blocks(&self) -> Result<Vec<EncodedBlock>, StorageError> {
        BlockBuilder::blocks_of(self.appends.iter().flatten(), self.committed)
    }
}

#[derive(Default)]
struct State {
    waiting: VecDeque<(Arc<Database>, Group)>,
    /// The bytes that are queued or being written.
    bytes: usize,
    closed: bool,
}

struct Queue {
    shared: Arc<Shared>,
    state: Mutex<State>,
    changed: Condvar,
}

/// The writer's handle to the flusher thread.
pub(in crate::storage::log) struct Flusher {
    queue: Arc<Queue>,
    /// The batch that has not been queued yet.
    gathered: Option<(Arc<Database>, Group)>,
    /// The size at which a batch is queued, in bytes.
    batch_bytes: usize,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    pub(in crate::storage::log) fn start(
        shared: Arc<Shared>,
        tail_cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let root = shared.root.clone();
        let queue = Arc::new(Queue { shared, state: Mutex::default(), changed: Condvar::new() });
        let thread_queue = Arc::clone(&queue);
        let thread = thread::Builder::new().name("log-keeper".to_owned()).spawn(move || thread_queue.run());
        Ok(Self {
            queue,
            gathered: None,
            batch_bytes: tail_cache_bytes / BATCH_DIVISOR,
            thread: Some(thread.map_err(failed("start a thread for", &root))?),
        })
    }

    /// Adds a group for the newest database. Blocks while the queue is full.
    pub(in crate::storage::log) fn put(
        &mut self,
        database: &Arc<Database>,
        group: Group,
    ) -> Result<(), StorageError> {
        let (target, gathered) =
            self.gathered.get_or_insert_with(|| (Arc::clone(database), Group::default()));
        assert!(Arc::ptr_eq(target, database), "the flusher catches up before the newest database changes");
        gathered.extend(group);
        if gathered.bytes >= self.batch_bytes { self.queue_batch() } else { Ok(()) }
    }

    fn queue_batch(&mut self) -> Result<(), StorageError> {
        let Some((database, group)) = self.gathered.take() else { return Ok(()) };
        let mut state = self.queue.wait(|state| state.bytes > WAITING_BYTES)?;
        if state.bytes == 0 {
            self.queue.shared.counters.flusher.set_busy();
        }
        state.bytes += group.bytes;
        state.waiting.push_back((database, group));
        drop(state);
        self.queue.changed.notify_all();
        Ok(())
    }

    /// Returns once every group is in its database.
    pub(in crate::storage::log) fn catch_up(&mut self) -> Result<(), StorageError> {
        self.queue_batch()?;
        self.queue.wait(|state| state.bytes > 0).map(drop)
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.queue.state.lock().closed = true;
        self.queue.changed.notify_all();
        // It does not panic: see `run`.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Queue {
    /// Runs until the flusher is dropped or a write fails. A failure stops the store.
    fn run(&self) {
        // The bytes inserted since sled was last flushed.
        let mut held = 0;
        while let Some((database, group)) = self.next() {
            let bytes = group.bytes;
            let append = group.last;
            let kept = guarded(|| {
                let blocks = group.blocks()?;
                database.reserve(&blocks)?;
                for block in &blocks {
                    held += database.insert(block)?;
                    if held >= BACKGROUND_WRITE_BYTES {
                        database.flush()?;
                        self.shared.counters.note_progress();
                        held = 0;
                    }
                }
                Ok(())
            });
            // Drop before signalling completion: the last owner of a database closes it.
            drop((database, group));
            if let Err(fault) = &kept {
                self.shared.stop(&fault.to_string());
            } else {
                self.shared.tail.kept(append);
            }
            self.done(bytes);
            if kept.is_err() {
                return;
            }
        }
    }

    fn next(&self) -> Option<(Arc<Database>, Group)> {
        let mut state = self.state.lock();
        loop {
            if let Some(group) = state.waiting.pop_front() {
                return Some(group);
            }
            if state.closed {
                return None;
            }
            self.changed.wait(&mut state);
        }
    }

    fn done(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.bytes -= bytes;
        let activity = &self.shared.counters.flusher;
        if state.bytes == 0 {
            activity.set_idle()
        } else {
            activity.set_busy()
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Waits while `holds`; an error if the store has stopped.
    fn wait(&self, holds: impl Fn(&State) -> bool) -> Result<MutexGuard<'_, State>, StorageError> {
        let mut state = self.state.lock();
        loop {
            self.shared.check()?;
            if !holds(&state) {
                return Ok(state);
            }
            self.changed.wait(&mut state);
        }
    }
}
