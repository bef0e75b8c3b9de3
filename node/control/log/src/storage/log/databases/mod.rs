//! The databases of the log, ordered by first index. The newest receives writes. The others are sealed, and opened on
//! demand.

pub(super) mod places;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use self::places::Places;
use super::database::{Database, Want};
use super::options::Hooks;
use super::sled_directory::sled_file_bytes;
use super::stats::Counters;
use super::{end, journal};
use crate::raft_types::{LogEntry, LogId};
use crate::storage::files::{create_directory, failed, sync_directory};
use crate::storage::{StorageError, describe};

const PREFIX: &str = "log-";
const REMOVED_PREFIX: &str = "removed-";
/// Where fetched databases are collected.
pub(super) const FETCHING: &str = "fetching";
/// The directory of the records that are not entries.
pub(super) const META: &str = "meta";

/// The most open databases: the active one, and those being read, usually in sequence. Each takes 10 to 20 MiB of
/// memory, and a retained history has hundreds.
const OPEN_LIMIT: usize = 4;

/// The name of the directory of the database that begins with `first`.
pub(super) fn name_of(first: u64) -> String {
    format!("{PREFIX}{first:020}")
}

/// The first index of the database with this directory name; `None` for any other name.
pub(super) fn first_of(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX).and_then(|number| number.parse().ok())
}

/// A database that was removed from the log and awaits deletion.
pub(super) struct Removed {
    pub dir: PathBuf,
    /// Kept until now so that a reader that has it can finish.
    pub database: Option<Arc<Database>>,
}

struct Slot {
    dir: PathBuf,
    open: Option<Arc<Database>>,
    used: u64,
    /// It is known to have a `places` file.
    placed: bool,
    /// The size of sled's file, cached on first use once the database is sealed.
    bytes: Option<u64>,
}

impl Slot {
    fn new(dir: PathBuf, open: Option<Arc<Database>>) -> Self {
        Self { dir, open, used: 0, placed: false, bytes: None }
    }
}

#[derive(Default)]
struct Slots {
    by_first: BTreeMap<u64, Slot>,
    clock: u64,
    closed: bool,
}

/// All databases of one log directory. Shared by the writer and the readers; the lock is held while a sealed database
/// is opened, so that it is opened once.
pub(super) struct Databases {
    root: PathBuf,
    hooks: Hooks,
    counters: Arc<Counters>,
    slots: Mutex<Slots>,
    removals: AtomicU64,
}

/// What was found in a log directory.
pub(super) struct Found {
    pub databases: Databases,
    /// Left over from a removal that a crash cut off.
    pub leftovers: Vec<Removed>,
}

impl Databases {
    /// Lists the databases in `root` without opening them.
    pub(super) fn scan(root: &Path, hooks: Hooks, counters: Arc<Counters>) -> Result<Found, StorageError> {
        create_directory(root)?;
        let mut slots = Slots::default();
        let mut leftovers = Vec::new();
        for entry in fs::read_dir(root).map_err(failed("list", root))? {
            let entry = entry.map_err(failed("list", root))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let dir = entry.path();
            if name == FETCHING {
                // Rename it, because the name may be reused before the reaper deletes it.
                let to = root.join(format!("{REMOVED_PREFIX}{FETCHING}-{}", rand::random::<u32>()));
                fs::rename(&dir, &to).map_err(failed("rename", &dir))?;
                leftovers.push(Removed { dir: to, database: None });
            } else if name.starts_with(REMOVED_PREFIX) {
                leftovers.push(Removed { dir, database: None });
            } else if let Some(first) = first_of(&name) {
                slots.by_first.insert(first, Slot::new(dir, None));
            } else if name == end::TEMPORARY {
                fs::remove_file(&dir).map_err(failed("remove", &dir))?;
            } else if ![META, end::NAME, journal::NAME].contains(&name.as_str()) {
                tracing::warn!(path = %dir.display(), "ignoring an unexpected item in the log directory");
            }
        }
        let databases = Self {
            root: root.to_owned(),
            hooks,
            counters,
            slots: Mutex::new(slots),
            removals: AtomicU64::new(0),
        };
        Ok(Found { databases, leftovers })
    }

    /// The first index of the oldest database.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.slots.lock().by_first.first_key_value().map(|(first, _)| *first)
    }

    /// The first index of the newest database.
    pub(super) fn newest(&self) -> Option<u64> {
        self.slots.lock().by_first.last_key_value().map(|(first, _)| *first)
    }

    /// The last entry of the newest database, which is sealed.
    pub(super) fn end(&self) -> Result<Option<LogId>, StorageError> {
        let Some(newest) = self.newest() else { return Ok(None) };
        Ok(self.get(newest)?.end()?.map(|end| end.last))
    }

    /// First indexes of the databases that hold nothing before `from`, newest first.
    pub(super) fn beginning_at_or_after(&self, from: u64) -> Vec<u64> {
        self.slots.lock().by_first.range(from..).rev().map(|(first, _)| *first).collect()
    }

    /// First indexes of the databases that hold nothing after `upto`, oldest first. The caller supplies the end of the
    /// newest one.
    pub(super) fn ending_at_or_before(&self, upto: u64, newest_end: Option<u64>) -> Vec<u64> {
        let slots = self.slots.lock();
        let firsts: Vec<u64> = slots.by_first.keys().copied().collect();
        let ends = firsts.iter().skip(1).map(|next| Some(next - 1)).chain([newest_end]);
        let ended = firsts.iter().zip(ends).take_while(|(_, end)| end.is_some_and(|end| end <= upto));
        ended.map(|(first, _)| *first).collect()
    }

    /// The first index of the databases that fit in `bytes`: the one that holds `upto`, and as many older ones as
    /// possible. `None` if all fit.
    pub(super) fn first_within(&self, bytes: u64, upto: u64) -> Result<Option<u64>, StorageError> {
        let mut slots = self.slots.lock();
        let newest = slots.by_first.last_key_value().map(|(first, _)| *first);
        let mut within = None;
        let mut left = bytes;
        for (first, slot) in slots.by_first.range_mut(..=upto).rev() {
            let length = match slot.bytes {
                Some(length) => length,
                None => sled_file_bytes(&slot.dir)?,
            };
            if Some(*first) != newest {
                slot.bytes = Some(length);
            }
            if within.is_some() && length > left {
                return Ok(within);
            }
            within = Some(*first);
            left = left.saturating_sub(length);
        }
        Ok(None)
    }

    /// Creates the database that begins with `first`, durably.
    pub(super) fn create(&self, first: u64) -> Result<Arc<Database>, StorageError> {
        let dir = self.root.join(name_of(first));
        let database = Arc::new(self.open(&dir, first)?);
        let open = Some(Arc::clone(&database));
        self.slots.lock().by_first.insert(first, Slot::new(dir, open));
        self.counters.created();
        Ok(database)
    }

    /// Moves databases from another directory to the front of the log. A crash may leave only some moved, but never a
    /// gap before the existing ones.
    pub(super) fn take_over(&self, databases: &[(u64, PathBuf)]) -> Result<(), StorageError> {
        let mut slots = self.slots.lock();
        for (first, from) in databases.iter().rev() {
            let dir = self.root.join(name_of(*first));
            fs::rename(from, &dir).map_err(failed("rename", from))?;
            slots.by_first.insert(*first, Slot::new(dir, None));
        }
        drop(slots);
        sync_directory(&self.root)
    }

    /// Closes a newly sealed database unless it is being read. Its write buffers take far more memory than reads need.
    pub(super) fn close_sealed(&self, sealed: Arc<Database>) {
        let first = sealed.first();
        drop(sealed);
        let mut slots = self.slots.lock();
        let unread = |database: &mut Arc<Database>| Arc::strong_count(database) == 1;
        let closed = slots.by_first.get_mut(&first).and_then(|slot| slot.open.take_if(unread));
        // Closing takes a moment. A concurrent reader waits for sled's file lock.
        drop(slots);
        drop(closed);
    }

    /// The open database that begins with `first`.
    pub(super) fn get(&self, first: u64) -> Result<Arc<Database>, StorageError> {
        let mut slots = self.slots.lock();
        self.get_locked(&mut slots, first)
    }

    /// Durably removes a database from the log. Its files remain to be deleted.
    pub(super) fn remove(&self, first: u64) -> Result<Option<Removed>, StorageError> {
        Ok(self.remove_all(&[first])?.pop())
    }

    /// Removes several databases with one fsync. A power cut meanwhile may leave any of them.
    pub(super) fn remove_all(&self, firsts: &[u64]) -> Result<Vec<Removed>, StorageError> {
        let mut slots = self.slots.lock();
        let mut removed = Vec::new();
        for first in firsts {
            let Some(slot) = slots.by_first.remove(first) else { continue };
            let dir = self.unused_name(*first);
            fs::rename(&slot.dir, &dir).map_err(failed("rename", &slot.dir))?;
            removed.push(Removed { dir, database: slot.open });
        }
        // Readers need not wait for the disk.
        drop(slots);
        if !removed.is_empty() {
            sync_directory(&self.root)?;
        }
        Ok(removed)
    }

    /// Reads entries from `from` on, before `end`, until `max_bytes` are exceeded. Ends early where the log ends.
    pub(super) fn read(&self, from: u64, end: u64, max_bytes: usize) -> Result<Vec<LogEntry>, StorageError> {
        let mut want = Want::new(from..end, max_bytes);
        let mut entries = Vec::new();
        while !want.is_satisfied() {
            let before = want.next;
            if self.read_in_place(&mut want, &mut entries)? {
                continue;
            }
            let Some(database) = self.holding(want.next)? else { break };
            database.read(&mut want, &mut entries)?;
            if want.next == before {
                break;
            }
        }
        Ok(entries)
    }

    /// Reads from a sealed database through its `places` file. Returns false if nothing was read, so it must be opened.
    fn read_in_place(&self, want: &mut Want, entries: &mut Vec<LogEntry>) -> Result<bool, StorageError> {
        let Some((first, dir)) = self.sealed(want.next) else { return Ok(false) };
        let Some(places) = Places::open(&dir) else { return Ok(false) };
        let before = want.next;
        if let Err(error) = places.read(want, entries)
            && self.slots.lock().by_first.contains_key(&first)
        {
            // Reading through sled shows whether the block is corrupt, or only its recorded position.
            tracing::warn!(path = %dir.display(), %error, "a block is not at its recorded position; rebuilding the \
                 places file");
            self.forget_places(first)?;
        }
        Ok(want.next > before)
    }

    /// The sealed database that holds an entry, and its directory.
    fn sealed(&self, index: u64) -> Option<(u64, PathBuf)> {
        let slots = self.slots.lock();
        let (first, slot) = slots.by_first.range(..=index).next_back()?;
        let is_newest = slots.by_first.range(first + 1..).next().is_none();
        (!is_newest && !slots.closed).then(|| (*first, slot.dir.clone()))
    }

    /// Builds the `places` file of one sealed, fully committed database that lacks it. Returns false if there is none.
    pub(super) fn find_places(&self, committed: u64) -> Result<bool, StorageError> {
        let unplaced = {
            let mut slots = self.slots.lock();
            let nexts: Vec<u64> = slots.by_first.keys().skip(1).copied().collect();
            let sealed = slots.by_first.iter_mut().zip(nexts).filter(|(_, next)| *next <= committed + 1);
            let mut unplaced =
                sealed.map(|((first, slot), _)| (*first, slot)).filter(|(_, slot)| !slot.placed);
            unplaced.next_back().map(|(first, slot)| {
                slot.placed = true;
                (first, slot.dir.clone())
            })
        };
        let Some((first, dir)) = unplaced else { return Ok(false) };
        if places::exist(&dir) {
            return Ok(true);
        }
        let found = self.get(first).and_then(|database| places::find(&database, &dir));
        let written = found.as_ref().map_or(Ok(()), |found| places::write(&dir, found));
        if !self.slots.lock().by_first.contains_key(&first) {
            return Ok(true); // it was removed meanwhile
        }
        if let Err(error) = found {
            // Readers of this history get an error. The node itself does not need it, and continues.
            tracing::error!(path = %dir.display(), error = describe(&error), "cannot read a part of the history");
        }
        written.map(|()| true)
    }

    /// Discards a database's block positions, because they are wrong or it is about to be written.
    pub(super) fn forget_places(&self, first: u64) -> Result<(), StorageError> {
        let dir = self.slots.lock().by_first.get_mut(&first).map(|slot| {
            slot.placed = false;
            slot.bytes = None;
            slot.dir.clone()
        });
        dir.map_or(Ok(()), |dir| places::remove(&dir))
    }

    /// Closes all databases. None can be opened afterwards.
    pub(super) fn close(&self) {
        let mut slots = self.slots.lock();
        slots.closed = true;
        slots.by_first.clear();
    }

    /// Like [`Databases::close`], for a log whose disk has failed: dropping a sled database flushes it, and that
    /// would be a retry. The memory is given up; the process is about to end.
    pub(super) fn abandon(&self) {
        let mut slots = self.slots.lock();
        slots.closed = true;
        for slot in std::mem::take(&mut slots.by_first).into_values() {
            std::mem::forget(slot.open);
        }
    }

    fn holding(&self, index: u64) -> Result<Option<Arc<Database>>, StorageError> {
        let mut slots = self.slots.lock();
        let first = slots.by_first.range(..=index).next_back().map(|(first, _)| *first);
        first.map(|first| self.get_locked(&mut slots, first)).transpose()
    }

    fn get_locked(&self, slots: &mut Slots, first: u64) -> Result<Arc<Database>, StorageError> {
        if slots.closed {
            return Err(StorageError::Stopped { cause: "it was shut down".to_owned() });
        }
        slots.clock += 1;
        let clock = slots.clock;
        let next = slots.by_first.range(first + 1..).next().map(|(next, _)| *next);
        let Some(slot) = slots.by_first.get_mut(&first) else {
            let what = format!("there is no database {}", name_of(first));
            return Err(StorageError::CorruptLog { dir: self.root.clone(), key: first.to_string(), what });
        };
        slot.used = clock;
        if let Some(database) = &slot.open {
            return Ok(Arc::clone(database));
        }
        let database = Arc::new(self.open(&slot.dir, first)?);
        if let Some(next) = next {
            check_end(&database, next)?;
        }
        slot.open = Some(Arc::clone(&database));
        close_oldest(slots);
        Ok(database)
    }

    fn open(&self, dir: &Path, first: u64) -> Result<Database, StorageError> {
        Database::open(dir, first, self.hooks.clone(), Arc::clone(&self.counters))
    }

    fn unused_name(&self, first: u64) -> PathBuf {
        loop {
            let number = self.removals.fetch_add(1, Ordering::Relaxed);
            let dir = self.root.join(format!("{REMOVED_PREFIX}{first:020}-{number}"));
            if !dir.exists() {
                return dir;
            }
        }
    }
}

/// Checks that a sealed database reaches the next one. This detects a loss in its middle, which sled treats as a torn
/// tail.
fn check_end(database: &Database, next: u64) -> Result<(), StorageError> {
    let end = database.end()?.map(|end| end.last.index);
    if end == next.checked_sub(1) {
        return Ok(());
    }
    let end = end.map_or("it is empty".to_owned(), |end| format!("it ends with {end}"));
    Err(database.corrupt(
        next.to_string(),
        format!("gap in the log: {end}, but the next database begins with {next}"),
    ))
}

/// Closes the least recently used databases above the limit: not the newest, and none that is being read (a second
/// open of the same files would be refused).
fn close_oldest(slots: &mut Slots) {
    let newest = slots.by_first.last_key_value().map(|(first, _)| *first);
    let mut open: Vec<_> = slots.by_first.iter_mut().filter(|(_, slot)| slot.open.is_some()).collect();
    let mut excess = open.len().saturating_sub(OPEN_LIMIT);
    open.sort_by_key(|(_, slot)| slot.used);
    for (first, slot) in open {
        if excess == 0 {
            break;
        }
        if Some(*first) != newest
            && slot.open.as_ref().is_some_and(|database| Arc::strong_count(database) == 1)
        {
            slot.open = None;
            excess -= 1;
        }
    }
}
