//! Compresses what is durable, and puts it into the newest database, on a thread of its own: the writer makes the next appends durable
//! meanwhile. Appends are gathered first: the journal has them, and readers find them in the tail. So a lone writer wakes no thread,
//! and blocks are full however the entries came.
//!
//! Whoever else touches that database waits first until that is done ([`Keeper::catch_up`]), so everything happens to it in the order
//! of the operations.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use super::block::{BlockBuilder, EncodedBlock};
use super::database::Database;
use super::writer::{ASIDE_BYTES, Shared, guarded};
use crate::raft::types::{LogEntry, LogId};
use crate::storage::StorageError;
use crate::storage::files::failed;

/// So many bytes may wait for it: what the largest group of appends has. Then the writer waits.
const WAITING_BYTES: usize = 4 << 20;

/// This part of what the tail may hold is gathered: by default some eighty blocks, as [`Database::reserve`] pays only for many.
const GATHERED_OF_TAIL: usize = 4;

/// Appends that are durable, and follow one another.
#[derive(Default)]
pub(super) struct Group {
    /// The entries of each. To free them would take a tenth of the writer's time, so they are handed on as they came.
    pub appends: Vec<Vec<LogEntry>>,
    /// The number of the last one, see [`super::tail::Tail::append`].
    pub last: u64,
    /// What was known to be committed when it was written.
    pub committed: Option<LogId>,
    /// Of all entries, by [`super::block::weight`].
    pub bytes: usize,
}

impl Group {
    fn extend(&mut self, mut next: Self) {
        self.appends.append(&mut next.appends);
        (self.last, self.committed) = (next.last, next.committed);
        self.bytes += next.bytes;
    }

    /// Its entries as blocks.
    pub(super) fn blocks(&self) -> Result<Vec<EncodedBlock>, StorageError> {
        BlockBuilder::blocks_of(self.appends.iter().flatten(), self.committed)
    }
}

#[derive(Default)]
struct State {
    waiting: VecDeque<(Arc<Database>, Group)>,
    /// Of those that wait and the one in work, bytes.
    bytes: usize,
    closed: bool,
}

struct Queue {
    shared: Arc<Shared>,
    state: Mutex<State>,
    changed: Condvar,
}

/// See the module.
pub(super) struct Keeper {
    queue: Arc<Queue>,
    /// What the thread has not been given yet, …
    gathered: Option<(Arc<Database>, Group)>,
    /// … as it has fewer bytes than these.
    worth: usize,
    thread: Option<JoinHandle<()>>,
}

impl Keeper {
    pub(super) fn start(shared: Arc<Shared>, tail_cache_bytes: usize) -> Result<Self, StorageError> {
        let root = shared.databases.root().to_owned();
        let queue = Arc::new(Queue { shared, state: Mutex::default(), changed: Condvar::new() });
        let works = Arc::clone(&queue);
        let thread = thread::Builder::new().name("log-keeper".to_owned()).spawn(move || works.run());
        Ok(Self {
            queue,
            gathered: None,
            worth: tail_cache_bytes / GATHERED_OF_TAIL,
            thread: Some(thread.map_err(failed("start a thread for", &root))?),
        })
    }

    /// Gives it something for the newest database. Waits while too much waits already.
    pub(super) fn put(&mut self, database: &Arc<Database>, group: Group) -> Result<(), StorageError> {
        let (of, gathered) = self.gathered.get_or_insert_with(|| (Arc::clone(database), Group::default()));
        assert!(Arc::ptr_eq(of, database), "the keeper catches up before another database is the newest");
        gathered.extend(group);
        if gathered.bytes >= self.worth { self.hand_on() } else { Ok(()) }
    }

    fn hand_on(&mut self) -> Result<(), StorageError> {
        let Some((database, group)) = self.gathered.take() else { return Ok(()) };
        let mut state = self.queue.wait(|state| state.bytes > WAITING_BYTES)?;
        if state.bytes == 0 {
            self.queue.shared.counters.keeper.begins();
        }
        state.bytes += group.bytes;
        state.waiting.push_back((database, group));
        drop(state);
        self.queue.changed.notify_all();
        Ok(())
    }

    /// Returns when the databases have all that it was given.
    pub(super) fn catch_up(&mut self) -> Result<(), StorageError> {
        self.hand_on()?;
        self.queue.wait(|state| state.bytes > 0).map(drop)
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.queue.lock().closed = true;
        self.queue.changed.notify_all();
        // It does not panic: see `run`.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Queue {
    /// Works until the keeper is dropped, or a write fails: then nothing is read or written any more.
    fn run(&self) {
        // How many bytes went into the database since sled was last told to write them.
        let mut held = 0;
        while let Some((database, group)) = self.next() {
            let (bytes, append) = (group.bytes, group.last);
            let kept = guarded(|| {
                let blocks = group.blocks()?;
                database.reserve(&blocks)?;
                for block in &blocks {
                    held += database.insert(block)?;
                    if held >= ASIDE_BYTES {
                        database.flush()?;
                        self.shared.counters.gets_further();
                        held = 0;
                    }
                }
                Ok(())
            });
            // Before anybody hears that it is done: the last one who has a database closes it.
            drop((database, group));
            if let Err(cause) = &kept {
                self.shared.stop(cause);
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
        let mut state = self.lock();
        loop {
            if let Some(group) = state.waiting.pop_front() {
                return Some(group);
            }
            if state.closed {
                return None;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn done(&self, bytes: usize) {
        let mut state = self.lock();
        state.bytes -= bytes;
        let at_work = &self.shared.counters.keeper;
        if state.bytes == 0 {
            at_work.ends()
        } else {
            at_work.begins()
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Waits while `holds`; an error if the store has stopped.
    fn wait(&self, holds: impl Fn(&State) -> bool) -> Result<MutexGuard<'_, State>, StorageError> {
        let mut state = self.lock();
        loop {
            self.shared.check()?;
            if !holds(&state) {
                return Ok(state);
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Nothing that runs under the lock panics.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
