//! Tests of the log store as a whole. `block` has its own.

mod conformance;
mod corruption;
mod faults;
mod fetched;
mod fuzz;
mod gathered;
mod history;
mod memory;
mod model;
mod power_cut;
mod reopen;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt as _};
use openraft::type_config::TypeConfigExt as _;
use openraft::{EntryPayload, Membership, RaftLogReader as _, Vote};
use test_wait::eventually;

use super::block::log_id;
use super::block::tests::noise;
use super::options::{Hooks, Step};
use super::{HistoryStart, LogOptions, LogStore, MemoryDisk};
use crate::raft_types::{EntryData, LogEntry, LogId, Member, TypeConfig};

/// Databases of a few entries, and hardly anything in memory.
fn small() -> LogOptions {
    LogOptions { database_bytes: 3_000, tail_cache_bytes: 2_000, ..LogOptions::default() }
}

fn with_sync(sync_data: impl Fn(&File) -> io::Result<()> + Send + Sync + 'static) -> LogOptions {
    LogOptions { hooks: Hooks { sync_data: Some(Arc::new(sync_data)), at_step: None }, ..small() }
}

/// Options that fail the store when it reaches `step` for the `countdown`th time.
fn failing_at(step: Step, countdown: u32) -> LogOptions {
    let left = std::sync::atomic::AtomicU32::new(countdown);
    let at_step = move |now: Step| {
        let due = now == step && left.fetch_sub(1, std::sync::atomic::Ordering::SeqCst) == 1;
        if due { Err(io::Error::other("crash")) } else { Ok(()) }
    };
    LogOptions { hooks: Hooks { sync_data: None, at_step: Some(Arc::new(at_step)) }, ..small() }
}

fn open(dir: &Path) -> LogStore {
    LogStore::open(dir, small()).unwrap()
}

/// A disk for tests that both the real log and its model must pass.
enum Disk {
    Files(tempfile::TempDir),
    Memory(MemoryDisk),
}

impl Disk {
    fn both() -> [Self; 2] {
        [Self::Files(tempfile::tempdir().unwrap()), Self::Memory(MemoryDisk::default())]
    }

    fn open(&self) -> LogStore {
        match self {
            Self::Files(dir) => open(dir.path()),
            Self::Memory(disk) => LogStore::in_memory(disk, Path::new("log")),
        }
    }

    /// Opens what would be left if the idle store were killed now. Files are copied to `scratch`.
    fn open_crashed(&self, scratch: &Path) -> LogStore {
        match self {
            Self::Files(dir) => open(&copy(dir.path(), scratch)),
            Self::Memory(_) => self.open(),
        }
    }
}

/// An entry whose content identifies it, of about `size` bytes even on disk.
pub(super) fn entry(term: u64, index: u64, size: usize) -> LogEntry {
    let mut bytes = format!("{term}:{index}:").into_bytes();
    bytes.extend(noise(index, size.saturating_sub(bytes.len())));
    LogEntry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(EntryData::from_bytes(Bytes::from(bytes))),
    }
}

fn blank(term: u64, index: u64) -> LogEntry {
    LogEntry { log_id: log_id(term, index), payload: EntryPayload::Blank }
}

fn membership(term: u64, index: u64) -> LogEntry {
    let member = Member {
        name: "a".to_owned(),
        peer_address: "10.0.0.1:7601".to_owned(),
        api_address: "10.0.0.1:7600".to_owned(),
    };
    let voters = vec![[7].into()];
    let membership = Membership::new(voters, std::collections::BTreeMap::from([(7, member)])).unwrap();
    LogEntry { log_id: log_id(term, index), payload: EntryPayload::Membership(membership) }
}

/// Appends, and waits until the writer is idle. Entries reach the databases after they are acknowledged, once a batch
/// is full.
async fn append(store: &mut LogStore, entries: impl IntoIterator<Item = LogEntry>) {
    let entries: Vec<_> = entries.into_iter().collect();
    store.blocking_append(entries).await.unwrap();
    eventually("the write ends", async || store.unfinished_for().is_none()).await;
}

/// Appends without waiting. Returns a handle for the acknowledgement.
async fn start_append<T: IntoIterator<Item = LogEntry>>(
    store: &mut LogStore,
    entries: T,
) -> impl Future<Output = io::Result<()>> + use<T> {
    let (sender, receiver) = TypeConfig::oneshot();
    let entries: Vec<_> = entries.into_iter().collect();
    let refused = store.append(entries, IOFlushed::signal(sender)).await.err();
    async move {
        match refused {
            Some(error) => Err(error),
            None => receiver.await.unwrap(),
        }
    }
}

/// The start of a history that keeps nothing before `index`.
fn start(index: u64) -> HistoryStart {
    HistoryStart { index, before: Some((index, [7; 32])) }
}

/// Purges, and keeps nothing of it as history.
async fn purge_all(store: &mut LogStore, upto: LogId) {
    store.purge(upto).await.unwrap();
    store.trim_history(start(upto.index + 1)).await.unwrap();
}

async fn all(store: &LogStore) -> Vec<LogEntry> {
    store.reader().try_get_log_entries(..).await.unwrap()
}

/// All that is kept for readers of the history.
async fn history(store: &LogStore) -> Vec<LogEntry> {
    let (reader, mut kept) = (store.reader(), Vec::new());
    let mut next = reader.first_index();
    loop {
        let entries = reader.entries_from(next, 5_000).await.unwrap();
        let Some(last) = entries.last() else { return kept };
        next = last.log_id.index + 1;
        kept.extend(entries);
    }
}

fn indexes(entries: &[LogEntry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.log_id.index).collect()
}

/// The names of the databases in a log directory.
fn databases(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| name.starts_with("log-")).collect();
    names.sort();
    names
}

/// Copies the directory to simulate a crash, because sled keeps the original locked until the process exits. Files that
/// are being deleted may be missing.
fn copy(dir: &Path, to: &Path) -> PathBuf {
    fs::create_dir_all(to).unwrap();
    let Ok(items) = fs::read_dir(dir) else { return to.to_owned() };
    for item in items {
        let item = item.unwrap();
        let target = to.join(item.file_name());
        if item.file_type().unwrap().is_dir() {
            copy(&item.path(), &target);
        } else if let Err(error) = fs::copy(item.path(), &target) {
            assert_eq!(error.kind(), io::ErrorKind::NotFound, "{}", item.path().display());
        }
    }
    to.to_owned()
}

async fn state(store: &mut LogStore) -> (Option<u64>, Option<u64>) {
    let state = store.get_log_state().await.unwrap();
    (state.last_purged_log_id.map(|id| id.index), state.last_log_id.map(|id| id.index))
}

fn vote(term: u64) -> Vote<openraft::alias::LeaderIdOf<TypeConfig>> {
    Vote::new_committed(term, 7)
}
