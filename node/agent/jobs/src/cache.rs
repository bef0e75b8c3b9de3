//! Keeps the blobs of jobs in `DATA/job-data/`, which starts empty. The shim of jobs has a cache of its own, with links to
//! the blobs in use, the compiled checkers, and the temporary files of runs.

use std::collections::HashMap;
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat};
use sandkeeper_agent_base::files;
use sandkeeper_agent_base::overlay::open_read_only;
use sandkeeper_agent_images::cluster_client::ClusterClient;
use sandkeeper_agent_images::digest_of;
use sandkeeper_async::blocking;
use sandkeeper_volumes::Reserve;
use sandkeeper_volumes::disk_space::{Level, Space};
use tempfile::{NamedTempFile, TempPath};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

/// The minimum size that a blob counts as in the cache. This bounds the number of entries.
const MIN_BYTES: u64 = 256 << 10;
/// How many messages of a download are written at once: about 4 MiB.
const BATCH_MESSAGES: usize = 64;
/// How often a case that waits for disk space tries again.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A blob, which is not evicted while it is held. It is empty until its download has succeeded.
pub(super) type Entry = Arc<OnceCell<CachedFile>>;

#[derive(Debug)]
pub(super) struct CachedFile {
    pub(super) path: TempPath,
    pub(super) size: u64,
}

struct Slot {
    entry: Entry,
    last_use: Instant,
}

pub(super) struct Cache {
    dir: PathBuf,
    pub(super) reserve: Reserve,
    /// By namespace and digest.
    entries: Mutex<HashMap<(String, String), Slot>>,
    read_only: OnceLock<File>,
    /// The most that the running cases may write.
    reserved: Mutex<u64>,
}

/// Disk space for the output of a case.
pub(super) struct Reservation<'a> {
    cache: &'a Cache,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        *self.cache.reserved.lock() -= self.bytes;
    }
}

impl Cache {
    /// Blocks.
    pub(super) fn open(data_dir: &Path, reserve: Reserve) -> Self {
        let dir = data_dir.join("job-data");
        if let Err(fault) = files::remove(&dir) {
            tracing::warn!(%fault, "cannot empty the cache of jobs");
        }
        Self {
            dir,
            reserve,
            entries: Mutex::default(),
            read_only: OnceLock::new(),
            reserved: Mutex::default(),
        }
    }

    /// Finds or adds an entry, and marks it as used.
    pub(super) fn entry(&self, namespace: &str, digest: &str) -> Entry {
        let mut entries = self.entries.lock();
        let now = Instant::now();
        let key = (namespace.to_owned(), digest.to_owned());
        let slot = entries.entry(key).or_insert(Slot { entry: Entry::default(), last_use: now });
        slot.last_use = now;
        Arc::clone(&slot.entry)
    }

    /// Concurrent callers share one download.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        cluster: &ClusterClient,
        namespace: &str,
        digest: &str,
    ) -> io::Result<Entry> {
        let entry = self.entry(namespace, digest);
        entry.get_or_try_init(|| self.download(cluster, namespace, digest)).await?;
        Ok(entry)
    }

    async fn download(
        self: &Arc<Self>,
        cluster: &ClusterClient,
        namespace: &str,
        digest: &str,
    ) -> io::Result<CachedFile> {
        let cache = Arc::clone(self);
        let mut file = blocking(move || cache.temporary(0)).await?;
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        let messages =
            cluster.download(namespace, digest, 0).map_err(|status| io::Error::other(status.message()));
        let mut batches = messages.chunks(BATCH_MESSAGES);
        while let Some(batch) = batches.next().await {
            let cache = Arc::clone(self);
            let written = blocking(move || {
                cache.require_space(0)?;
                for data in batch {
                    let data = data?;
                    file.write_all(&data)?;
                    hash.update(&data);
                    size += data.len() as u64;
                }
                io::Result::Ok((file, hash, size))
            });
            (file, hash, size) = written.await?;
        }
        if digest_of(hash) != digest {
            return Err(io::Error::other("its content is damaged; upload it again"));
        }
        Ok(CachedFile { path: file.into_temp_path(), size })
    }

    /// Evicts the least recently used blobs until the cache has its share of the disk. Blocks.
    pub(super) fn trim(&self) {
        self.shrink_to(self.space().map_or(0, |space| space.above(Level::Writes).min(space.cache_limit())));
    }

    /// Evicts the least recently used blobs until those that no job holds take at most `bytes`. Blocks.
    pub(super) fn shrink_to(&self, mut bytes: u64) {
        let mut entries = self.entries.lock();
        let is_unused = |entry: &Entry| Arc::strong_count(entry) == 1;
        let size = |entry: &Entry| entry.get().map_or(0, |file| file.size).max(MIN_BYTES);
        let mut unused: Vec<_> = entries
            .values()
            .filter(|slot| is_unused(&slot.entry))
            .map(|slot| (slot.last_use, size(&slot.entry)))
            .collect();
        unused.sort_unstable();
        // The most recently used ones stay, as far as they fit.
        while let Some((_, size)) = unused.pop_if(|(_, size)| *size <= bytes) {
            bytes -= size;
        }
        let newest = unused.last().map(|(used, _)| *used);
        let evicted: Vec<_> =
            entries.extract_if(|_, slot| Some(slot.last_use) <= newest && is_unused(&slot.entry)).collect();
        // Deleting the files takes time.
        drop(entries);
        drop(evicted);
    }

    fn space(&self) -> io::Result<Space> {
        Ok(Space::of(self.dir.parent().unwrap_or(&self.dir))?.outside(self.reserve))
    }

    /// Evicts blobs if the disk lacks space for `bytes`. Blocks.
    pub(super) fn require_space(&self, bytes: u64) -> io::Result<()> {
        if self.space()?.above(Level::Writes) <= bytes {
            self.shrink_to(0);
            let space = self.space()?;
            if space.above(Level::Writes) <= bytes {
                let needed = space.needed(Level::Writes, bytes) >> 20;
                return Err(io::Error::other(format!(
                    "the agent has less than {needed} MiB free outside its --disk-reserve"
                )));
            }
        }
        Ok(())
    }

    /// Waits for other cases if the disk could not take their output too. Blocks.
    pub(super) fn reserve(&self, bytes: u64, cancelled: &CancellationToken) -> io::Result<Reservation<'_>> {
        while !cancelled.is_cancelled() {
            let mut reserved = self.reserved.lock();
            match self.require_space(*reserved + bytes) {
                Ok(()) => {
                    *reserved += bytes;
                    return Ok(Reservation { cache: self, bytes });
                }
                Err(error) if *reserved == 0 => return Err(error),
                Err(_) => drop(reserved),
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err(io::Error::other("the job was cancelled"))
    }

    /// A new file, if the disk has space for `bytes`. Blocks.
    pub(super) fn temporary(&self, bytes: u64) -> io::Result<NamedTempFile> {
        if !self.dir.exists() {
            files::create_private_directory(&self.dir).map_err(|fault| fault.source)?;
        }
        self.require_space(bytes)?;
        let file = NamedTempFile::new_in(&self.dir)?;
        // Any user of a run may reopen it as /dev/stdin.
        file.as_file().set_permissions(Permissions::from_mode(0o644))?;
        Ok(file)
    }

    /// Links a blob of another cache into this one, until the entry is dropped. Blocks.
    pub(super) fn link(&self, path: &Path, size: u64) -> io::Result<Entry> {
        files::create_private_directory(&self.dir).map_err(|fault| fault.source)?;
        let link = tempfile::Builder::new().make_in(&self.dir, |link| std::fs::hard_link(path, link))?;
        Ok(Arc::new(CachedFile { path: link.into_temp_path(), size }.into()))
    }

    /// Opens a file of the cache for a run. Even a run that owns the file cannot change it through this. Blocks.
    pub(super) fn expose(&self, path: &Path) -> io::Result<File> {
        let dir = if let Some(dir) = self.read_only.get() {
            dir
        } else {
            let opened = open_read_only(&self.dir)?;
            self.read_only.get_or_init(|| opened)
        };
        Ok(openat(
            dir,
            path.file_name().unwrap_or_default(),
            OFlags::RDONLY | OFlags::CLOEXEC,
            Mode::empty(),
        )?
        .into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_spares_blobs_in_use_and_then_the_newest() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::open(dir.path(), Reserve::default());
        let add = |age: u64| {
            let file = CachedFile { path: cache.temporary(0).unwrap().into_temp_path(), size: MIN_BYTES };
            let entry = Arc::new(OnceCell::new_with(Some(file)));
            let used = Instant::now() + Duration::from_secs(100 - age);
            cache
                .entries
                .lock()
                .insert((String::new(), age.to_string()), Slot { entry: Arc::clone(&entry), last_use: used });
            entry
        };
        let entries = [30, 20, 10].map(add);
        let held = Arc::clone(&entries[0]);
        let paths = entries.map(|entry| entry.get().unwrap().path.to_path_buf());
        cache.shrink_to(MIN_BYTES);
        assert_eq!(paths.each_ref().map(|path| path.exists()), [true, false, true]);
        drop(held);
        assert!(cache.temporary(1 << 60).unwrap_err().to_string().contains("--disk-reserve"));
        assert!(!paths.iter().any(|path| path.exists()));
    }
}
