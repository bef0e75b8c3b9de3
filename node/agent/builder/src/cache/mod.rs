//! An agent's build cache: the results of steps, unpacked contexts, and the directories of cache mounts.
//!
//! ```text
//! <random name>/fs/           files
//! <random name>/blob          the same as a compressed layer
//! <random name>/record.json   written last and removed first; a directory without it is scratch space
//! ```
//! Nothing is synced. Instead, a record names the boot that wrote it, and is void after the host restarts.

mod mounts;

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::mounts::Lent;
pub(crate) use self::mounts::Loan;
use crate::files::{Layer, disk_usage, remove_tree};

const RECORD: &str = "record.json";
/// Change it with the format of records, or with what an instruction produces.
const VERSION: u32 = 2;
const MAX_ENTRIES: usize = 50_000;
/// The space of an entry's directory and record.
const ENTRY_BYTES: u64 = 8 << 10;

/// The build cache of all namespaces. Only one process may use its directory. Methods block.
#[derive(Debug)]
pub struct Cache {
    dir: PathBuf,
    max_bytes: u64,
    /// The format version and the id of this boot.
    epoch: String,
    index: Mutex<Index>,
    /// The cache mounts that are in use, by key.
    lent: Mutex<HashMap<String, Lent>>,
}

#[derive(Debug, Default)]
struct Index {
    /// By key.
    live: HashMap<String, LiveEntry>,
    /// Replaced and void entries, which are deleted once no build uses them.
    retired: Vec<Arc<Entry>>,
}

#[derive(Clone, Debug)]
struct LiveEntry {
    entry: Arc<Entry>,
    /// The time of its last use.
    used: SystemTime,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    epoch: String,
    key: String,
    bytes: u64,
    value: Value,
}

/// What an entry holds besides its files.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) enum Value {
    #[default]
    Nothing,
    Layer(Layer),
    Digest(String),
}

/// An immutable entry. It is not evicted while a build holds it.
#[derive(Debug)]
pub(crate) struct Entry {
    dir: PathBuf,
    record: Record,
}

impl Entry {
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn key(&self) -> &str {
        &self.record.key
    }

    pub(crate) fn value(&self) -> &Value {
        &self.record.value
    }

    pub(crate) fn files(&self) -> PathBuf {
        self.dir.join("fs")
    }

    pub(crate) fn blob(&self) -> PathBuf {
        self.dir.join("blob")
    }

    /// Deletes the record, which turns the directory into scratch space.
    fn void(&self) -> io::Result<()> {
        match fs::remove_file(self.dir.join(RECORD)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

/// A directory that is deleted on drop, unless it becomes an entry.
#[derive(Debug)]
pub(crate) struct Scratch {
    dir: PathBuf,
    is_kept: bool,
}

impl Scratch {
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn files(&self) -> PathBuf {
        self.dir.join("fs")
    }

    pub(crate) fn blob(&self) -> PathBuf {
        self.dir.join("blob")
    }

    pub(crate) fn work(&self) -> PathBuf {
        self.dir.join("work")
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.is_kept
            && let Err(error) = remove_tree(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot delete a directory of the build cache");
        }
    }
}

impl Cache {
    /// Opens or creates a cache, which shrinks to `max_bytes` after each build. What unfinished builds have left
    /// may be large, so it stays until the first [`Self::shrink`].
    pub fn open(dir: &Path, max_bytes: u64) -> io::Result<Self> {
        // Layers contain setuid programs.
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let epoch = format!("{VERSION}/{}", fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim());
        let dir = dir.canonicalize()?;
        let mut index = Index::default();
        for child in fs::read_dir(&dir)? {
            let dir = child?.path();
            let record =
                fs::read(dir.join(RECORD)).ok().and_then(|json| serde_json::from_slice::<Record>(&json).ok());
            match record {
                Some(record) if record.epoch == epoch && !index.live.contains_key(&record.key) => {
                    let used = fs::metadata(&dir)?.modified()?;
                    index.live.insert(
                        record.key.clone(),
                        LiveEntry { entry: Arc::new(Entry { dir, record }), used },
                    );
                }
                void => index.retired.push(Arc::new(Entry { dir, record: void.unwrap_or_default() })),
            }
        }
        Ok(Self { dir, max_bytes, epoch, index: Mutex::new(index), lent: Mutex::default() })
    }

    /// Deletes the least recently used entries until at most `max_bytes` remain, except those that builds are using.
    pub fn shrink(&self, max_bytes: u64) -> io::Result<()> {
        let evicted = self.index.lock().evict(max_bytes);
        // One entry that cannot be deleted must not keep the others.
        let results: Vec<_> =
            evicted.iter().map(|entry| entry.void().and_then(|()| remove_tree(&entry.dir))).collect();
        results.into_iter().collect()
    }

    pub(crate) fn shrink_to_limit(&self) -> io::Result<()> {
        self.shrink(self.max_bytes)
    }

    pub(crate) fn scratch(&self) -> io::Result<Scratch> {
        let dir = self.dir.join(Uuid::new_v4().to_string());
        fs::create_dir(&dir)?;
        Ok(Scratch { dir, is_kept: false })
    }

    /// Finds an entry, and marks it as used.
    pub(crate) fn get(&self, key: &str) -> Option<Arc<Entry>> {
        let mut index = self.index.lock();
        let now = SystemTime::now();
        let LiveEntry { entry, used } = index.live.get_mut(key)?;
        // This keeps the order across restarts, and notices an entry that was deleted by hand.
        let touched = File::open(&entry.dir).and_then(|dir| dir.set_modified(now));
        if touched.is_err() {
            index.live.remove(key);
            return None;
        }
        *used = now;
        Some(Arc::clone(entry))
    }

    /// Removes an entry so that the caller can change it. Its key must never be passed to [`Self::get`].
    fn take(&self, key: &str) -> Option<Scratch> {
        let entry = self.index.lock().live.remove(key)?.entry;
        fs::remove_file(entry.dir.join(RECORD)).ok()?;
        Some(Scratch { dir: entry.dir.clone(), is_kept: false })
    }

    /// Adds an entry. Unless `replace` is set, an existing one is returned instead, so parallel builds converge.
    pub(crate) fn put(
        &self,
        key: String,
        mut scratch: Scratch,
        value: Value,
        replace: bool,
    ) -> io::Result<Arc<Entry>> {
        let bytes = ENTRY_BYTES + disk_usage(&scratch.dir)?;
        let mut index = self.index.lock();
        match index.live.get(&key) {
            Some(old) if replace => old.entry.void()?,
            Some(old) => return Ok(Arc::clone(&old.entry)),
            None => {}
        }
        let record = Record { epoch: self.epoch.clone(), key: key.clone(), bytes, value };
        fs::write(scratch.dir.join(RECORD), serde_json::to_vec(&record)?)?;
        scratch.is_kept = true;
        let entry = Arc::new(Entry { dir: scratch.dir.clone(), record });
        let old = index.live.insert(key, LiveEntry { entry: Arc::clone(&entry), used: SystemTime::now() });
        index.retired.extend(old.map(|old| old.entry));
        Ok(entry)
    }
}

impl Index {
    fn evict(&mut self, max_bytes: u64) -> Vec<Arc<Entry>> {
        let is_idle = |entry: &Arc<Entry>| Arc::strong_count(entry) == 1;
        let mut evicted: Vec<_> = self.retired.extract_if(.., |entry| is_idle(entry)).collect();
        let mut bytes: u64 = self.live.values().map(|live| live.entry.record.bytes).sum();
        let mut idle: Vec<_> = self.live.values().filter(|live| is_idle(&live.entry)).cloned().collect();
        idle.sort_unstable_by_key(|live| live.used);
        for LiveEntry { entry, .. } in idle {
            if bytes <= max_bytes && self.live.len() <= MAX_ENTRIES {
                break;
            }
            bytes -= entry.record.bytes;
            self.live.remove(&entry.record.key);
            evicted.push(entry);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(cache: &Cache, key: &str, replace: bool) -> Arc<Entry> {
        cache.put(key.to_owned(), cache.scratch().unwrap(), Value::Nothing, replace).unwrap()
    }

    #[test]
    fn eviction_spares_held_and_recent_entries() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::open(dir.path(), 2 * ENTRY_BYTES).unwrap();
        let _held = put(&cache, "held", false);
        put(&cache, "recent", false);
        put(&cache, "old", false);
        cache.get("recent").unwrap();
        cache.shrink_to_limit().unwrap();
        assert_eq!(["held", "recent", "old"].map(|key| cache.get(key).is_some()), [true, true, false]);
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }

    #[test]
    fn a_replaced_entry_stays_while_it_is_held() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::open(dir.path(), u64::MAX).unwrap();
        let first = put(&cache, "key", false);
        let path = first.dir.clone();
        assert_eq!(put(&cache, "key", false).dir, path);
        assert_ne!(put(&cache, "key", true).dir, path);
        cache.shrink_to_limit().unwrap();
        assert!(path.exists());
        drop(first);
        cache.shrink_to_limit().unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn only_complete_entries_of_this_boot_and_version_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut cache = Cache::open(dir.path(), u64::MAX).unwrap();
        put(&cache, "complete", false);
        fs::write(put(&cache, "torn", false).dir.join(RECORD), "{").unwrap();
        fs::create_dir_all(dir.path().join("deep/".repeat(100))).unwrap();
        cache.epoch = format!("1/{}", cache.epoch.split_once('/').unwrap().1);
        put(&cache, "outdated", false);
        cache.epoch = "another boot".to_owned();
        put(&cache, "unsynced", false);
        let cache = Cache::open(dir.path(), u64::MAX).unwrap();
        assert_eq!(
            ["complete", "torn", "outdated", "unsynced"].map(|key| cache.get(key).is_some()),
            [true, false, false, false]
        );
        assert!(dir.path().join("deep").exists());
        cache.shrink_to_limit().unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
}
