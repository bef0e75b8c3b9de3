//! The space on the disk below the image directory.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::layout::Host;
use super::loops;
use crate::disk_space::{Level, Space};
use crate::temp_file::TempFile;

/// The time between two trims.
const TRIM_INTERVAL: Duration = Duration::from_secs(60);
/// The time between two trims after a removal, or while the disk is short of space.
const URGENT_TRIM_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of a trim. The next trim finishes any remaining work.
const TRIM_TIMEOUT: Duration = Duration::from_secs(5);
/// A volume can take three times its size: its image, its last checkpoint and a snapshot that is being uploaded.
/// With a quarter of the disk as the capacity, that leaves a quarter for everything else.
const CAPACITY_DIVISOR: u64 = 4;

/// The capacity for volumes in `dir` if none is configured: a quarter of its file system, in whole MiB. The
/// directory need not exist.
pub fn default_capacity(dir: &Path) -> io::Result<u64> {
    for ancestor in std::path::absolute(dir)?.ancestors() {
        match Space::of(ancestor) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            space => return Ok((space?.total / CAPACITY_DIVISOR) >> 20 << 20),
        }
    }
    Err(ErrorKind::NotFound.into())
}

impl Host {
    /// Measures the disk, after a trim if one is due. The configured reserve does not count as free.
    pub(super) fn space(&self) -> io::Result<Space> {
        if let Some(kernel) = &self.kernel {
            return Ok(kernel.space());
        }
        let measure = || Space::of(&self.dir).map(|space| space.outside(self.reserve));
        let space = measure()?;
        let interval = match (self.ledger.lock().has_removed, space.lacking(Level::CachedVolumes, 0) > 0) {
            // A shortfall that ignored the last eviction would cause another one.
            (true, true) => Duration::ZERO,
            (false, false) => TRIM_INTERVAL,
            _ => URGENT_TRIM_INTERVAL,
        };
        // The first interval begins with the first measurement.
        let last_trim = *self.ledger.lock().trimmed.get_or_insert_with(Instant::now);
        if last_trim.elapsed() < interval {
            return Ok(space);
        }
        self.trim();
        measure()
    }

    /// Returns the free space of the agent's own XFS to the disk. XFS keeps the ranges below 1 MiB, and reuses them.
    pub(super) fn trim(&self) {
        let mut ledger = self.ledger.lock();
        ledger.trimmed = Some(Instant::now());
        ledger.has_removed = false;
        drop(ledger);
        // On any other directory, `fstrim` would trim the machine's own file system.
        let images = self.images();
        if self.backing_file().exists()
            && loops::is_mounted(&images).unwrap_or(false)
            && let Err(error) = self.tools.run(TRIM_TIMEOUT, &["fstrim", "--minimum", "1M"], &[&images])
        {
            tracing::warn!("cannot return all free space of {} to the disk: {error:#}", images.display());
        }
    }

    /// Fails unless the disk has space for `bytes` more.
    pub(super) fn ensure_space(&self, bytes: u64) -> Result<()> {
        self.ensure_free(self.space()?, bytes)
    }

    fn ensure_free(&self, space: Space, bytes: u64) -> Result<()> {
        let needed = space.needed(Level::Volumes, bytes);
        ensure!(
            space.free >= needed,
            "the disk of {} has {} MiB free outside the agent's --disk-reserve, and the volume needs {} MiB; free \
             some space",
            self.dir.display(),
            space.free >> 20,
            needed >> 20
        );
        Ok(())
    }

    /// Sets `bytes` aside for a download, for as long as `file` exists. With a `headroom`, that much and the disk's
    /// margin must remain free.
    pub(crate) fn reserve(&self, file: &Arc<TempFile>, bytes: u64, headroom: Option<u64>) -> Result<()> {
        let space = self.space()?;
        let mut ledger = self.ledger.lock();
        let free = space.free.saturating_sub(ledger.promised());
        if let Some(headroom) = headroom {
            ensure!(
                free.saturating_sub(headroom) >= space.needed(Level::CachedVolumes, bytes),
                "the disk of {} has too little free space for this snapshot ({} MiB), a margin ({} MiB) and the \
                 growth of its volumes; free some space, or keep fewer snapshots ready",
                self.dir.display(),
                bytes.div_ceil(1 << 20),
                Level::CachedVolumes.bytes(space.total) >> 20
            );
        }
        self.ensure_free(Space { free, ..space }, bytes)?;
        ledger.downloads.push((Arc::downgrade(file), bytes));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configured_reserve_is_not_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::new(dir.path()).unwrap().with_reserve(crate::config::Reserve::Percent(100));
        assert!(host.space().unwrap().lacking(Level::CachedVolumes, 0) > 0, "caches are evicted");
        let error = host.reserve(&Arc::new(host.temp_file()), 1, None).unwrap_err();
        assert!(error.to_string().contains("--disk-reserve"), "{error}");
    }

    #[test]
    fn two_downloads_cannot_count_on_the_same_space() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::new(dir.path()).unwrap();
        let most = Space::of(dir.path()).unwrap().free / 3 * 2;
        let [first, second] = [(); 2].map(|()| Arc::new(host.temp_file()));
        host.reserve(&first, most, None).unwrap();
        assert!(host.reserve(&second, most, None).is_err());
        drop(first);
        host.reserve(&second, most, None).unwrap();
    }
}
