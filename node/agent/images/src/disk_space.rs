//! Reserves space on the store's disk for pulls. When space is short, it removes unused images that were pulled for
//! sandboxes, because nothing else would remove them.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use containerd_api::services::images::v1::Image as Record;
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use sandkeeper_async::{blocking, try_blocking};
use sandkeeper_volumes::disk_space::{Level, MIB, Space};

use super::store::{Store, is_evictable};
use super::{Image, ImageError, ImageName, Images, Inner};

/// Disk space per downloaded byte: the byte itself, and about three more for the files of a gzip layer.
const SPACE_PER_BYTE: u64 = 4;
/// The most images whose last use is recorded. The others are ranked by pull time.
const MAX_RECORDED_USES: usize = 4096;

/// Whether a pull may evict other images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    Needed,
    /// It uses only space that is not kept free.
    Prefetch,
}

/// Reservations and image use on the store's disk.
#[derive(Debug, Default)]
pub(super) struct DiskSpace {
    /// Lets one pull reserve space at a time.
    reserving: tokio::sync::Mutex<()>,
    reserved: Arc<AtomicU64>,
    /// The last use of each image, by digest.
    used: Mutex<HashMap<String, Timestamp>>,
}

impl DiskSpace {
    /// Records a use of `image`.
    pub(super) fn note_use(&self, image: &Image) {
        let mut used = self.used();
        if used.len() == MAX_RECORDED_USES {
            used.clear();
        }
        used.insert(image.digest.clone(), Timestamp::now());
    }

    fn used(&self) -> MutexGuard<'_, HashMap<String, Timestamp>> {
        self.used.lock()
    }
}

/// Disk space that is reserved until this is dropped.
#[derive(Debug)]
#[must_use]
pub(super) struct Reservation {
    reserved: Arc<AtomicU64>,
    bytes: u64,
}

impl Reservation {
    /// Releases the reservation for `bytes` that are on disk. Files unpacked in the meantime count twice, which errs
    /// on the safe side.
    pub(super) fn fetched(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.reserved.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct Disk {
    path: PathBuf,
    space: Space,
}

impl Images {
    /// Deletes something that can be built or pulled again, the cheapest first. False: nothing is left.
    pub async fn reclaim(&self) -> Result<bool, ImageError> {
        let _lock = self.0.disk_space.reserving.lock().await;
        let Some(disk) = self.0.store.disk().await? else { return Ok(false) };
        if let Some(cache) = self.0.root_images.get().cloned()
            && blocking(move || cache.evict_one_from(&disk.path)).await
        {
            return Ok(true);
        }
        let Some(image) = self.0.removable_images(&Image::scratch().name, 0).await?.pop() else {
            return Ok(false);
        };
        self.0.store.remove_name(&image).await?;
        tracing::info!(image, "removed an unused image to free disk space");
        Ok(true)
    }

    /// Deletes the cached steps that no build is using.
    pub async fn empty_build_cache(&self) {
        self.0.empty_build_cache().await;
    }

    /// The snapshotter's directory, if that path exists for the agent.
    pub async fn snapshots_dir(&self) -> Result<Option<PathBuf>, ImageError> {
        Ok(self.0.store.disk().await?.map(|disk| disk.path))
    }
}

impl Inner {
    async fn empty_build_cache(&self) {
        if let Some(cache) = self.build_cache.get().cloned()
            && let Err(error) = blocking(move || cache.shrink(0)).await
        {
            tracing::warn!(%error, "cannot empty the build cache");
        }
    }

    /// Reserves space for an image with `fetched` bytes to download, removing unused images if necessary.
    ///
    /// # Errors
    /// [`ImageError::NoRoom`] if that does not free enough.
    pub(super) async fn reserve_space(
        &self,
        name: &ImageName,
        fetched: u64,
        urgency: Urgency,
    ) -> Result<Reservation, ImageError> {
        self.reserve_bytes(name, fetched.saturating_mul(SPACE_PER_BYTE), urgency).await
    }

    /// Like [`Self::reserve_space`], for `needed` bytes on the disk.
    pub(super) async fn reserve_bytes(
        &self,
        name: &ImageName,
        needed: u64,
        urgency: Urgency,
    ) -> Result<Reservation, ImageError> {
        let _lock = self.disk_space.reserving.lock().await;
        let mut unused = None;
        let mut only_needed = false;
        let mut has_build_cache = self.build_cache.get().is_some();
        while let Some(Disk { path, space }) = self.store.disk().await? {
            let space = space.outside(self.reserve);
            let taken = self.disk_space.reserved.load(Ordering::Relaxed).saturating_add(needed);
            // The pull fails while `lacking` is above zero. Evictions aim higher, at the level of cached images.
            let lacking = space.lacking(Level::Writes, taken);
            let lacking_for_target = space.lacking(Level::CachedImages, taken);
            if lacking_for_target == 0 || (only_needed && lacking == 0) {
                break;
            }
            let needed_mib = needed.div_ceil(MIB);
            let free_mib = space.free / MIB;
            let no_space =
                ImageError::NoRoom { name: name.to_string(), needed_mib, free_mib, path: path.clone() };
            if urgency == Urgency::Prefetch {
                return Err(no_space);
            }
            // Root images go first, because they can be rebuilt without a download.
            if let Some(cache) = self.root_images.get().cloned() {
                let disk = path.clone();
                if blocking(move || cache.evict_one_from(&disk)).await {
                    continue;
                }
            }
            // The build cache stays unless emptying it could make the pull possible.
            if has_build_cache && (1..=space.cache_limit()).contains(&lacking) {
                has_build_cache = false;
                self.empty_build_cache().await;
                continue;
            }
            let unused = if let Some(unused) = &mut unused {
                unused
            } else {
                let mut found = self.removable_images(name, lacking_for_target).await?;
                // If the target is out of reach, remove only what the pull needs.
                if found.is_empty() && lacking > 0 {
                    only_needed = true;
                    found = self.removable_images(name, lacking).await?;
                }
                unused.insert(found)
            };
            let Some(image) = unused.pop() else {
                if lacking == 0 {
                    break;
                }
                return Err(no_space);
            };
            match self.store.remove_name(&image).await {
                Ok(_) => {
                    tracing::info!(image, wanted = %name, "removed an unused image to free disk space")
                }
                Err(fault) => {
                    tracing::warn!(image, %fault, "cannot remove an unused image")
                }
            }
        }
        self.disk_space.reserved.fetch_add(needed, Ordering::Relaxed);
        Ok(Reservation { reserved: Arc::clone(&self.disk_space.reserved), bytes: needed })
    }

    /// The removable images, least recently used last. Empty if removing all of them would free less than `lacking`.
    async fn removable_images(&self, wanted: &ImageName, lacking: u64) -> Result<Vec<String>, ImageError> {
        let mut spared: HashSet<_> = self.store.in_use().await?.into_iter().collect();
        spared.insert(wanted.to_string());
        let records = self.store.records(None).await?;
        let all: Vec<_> = records.iter().map(|record| record.name.clone()).collect();
        let names = by_last_use(records, &spared, &self.disk_space.used());
        // Layers that are shared with remaining images free nothing.
        let remaining = all.iter().filter(|name| !names.contains(name)).map(|name| (name, false));
        let mut layers = HashMap::new();
        for (name, is_removable) in remaining.chain(names.iter().map(|name| (name, true))) {
            let Ok(name) = ImageName::parse(name) else { continue };
            let Some(image) = self.resolve(&name).await.ok().flatten() else { continue };
            for layer in
                image.layers.iter().filter(|layer| !layers.contains_key(&layer.chain_id)).collect::<Vec<_>>()
            {
                let bytes = if is_removable {
                    match self.store.usage(&layer.chain_id).await? {
                        // It may be loaded on demand. An estimate that is too high only removes images in vain.
                        0 => layer.blob.size.unsigned_abs().saturating_mul(SPACE_PER_BYTE),
                        usage => usage + layer.blob.size.unsigned_abs(),
                    }
                } else {
                    0
                };
                layers.insert(layer.chain_id.clone(), bytes);
            }
        }
        Ok(if layers.values().sum::<u64>() < lacking { Vec::new() } else { names })
    }
}

/// The names of the images that were pulled for sandboxes, except `spared`, least recently used last.
fn by_last_use(
    mut records: Vec<Record>,
    spared: &HashSet<String>,
    used: &HashMap<String, Timestamp>,
) -> Vec<String> {
    let digest = |record: &Record| record.target.as_ref().map_or_default(|target| target.digest.clone());
    // A sandbox may refer to the image by digest.
    let is_spared = |record: &Record| {
        let pinned = format!("@{}", digest(record));
        spared.iter().any(|name| *name == record.name || name.ends_with(&pinned))
    };
    records.retain(|record| is_evictable(&record.labels) && !is_spared(record));
    let last_use = |record: &Record| {
        used.get(&digest(record))
            .map_or_else(|| super::store::updated(record), |used| used.as_nanosecond() as i64)
    };
    records.sort_by_key(|record| std::cmp::Reverse(last_use(record)));
    records.into_iter().map(|record| record.name).collect()
}

impl Store {
    /// The snapshotter's disk. `None` if the agent cannot see it.
    async fn disk(&self) -> Result<Option<Disk>, ImageError> {
        let Some(path) = self.directory().await? else { return Ok(None) };
        let measured = path.clone();
        // If containerd runs in a container, its directories may not exist here.
        let Ok(Ok(space)) = try_blocking(move || Space::of(&measured)).await else {
            return Ok(None);
        };
        Ok(Some(Disk { path, space }))
    }
}

#[cfg(test)]
mod tests {
    use containerd_api::types::Descriptor;

    use super::*;

    /// An image pulled at `second`, for a sandbox or by an operator.
    fn record(name: &str, second: i64, is_pulled: bool) -> Record {
        Record {
            name: name.to_owned(),
            labels: if is_pulled { crate::store::evictable_labels() } else { HashMap::new() },
            target: Some(Descriptor { digest: format!("digest of {name}"), ..Descriptor::default() }),
            updated_at: Some(prost_types::Timestamp { seconds: second, nanos: 0 }),
            ..Record::default()
        }
    }

    #[test]
    fn the_least_recently_used_image_is_evicted_first() {
        let records = vec![
            record("old, used again", 1, true),
            record("older", 2, true),
            record("newer", 3, true),
            record("runs", 0, true),
            record("runs by its digest", 0, true),
            record("brought by a person", 0, false),
        ];
        let used =
            HashMap::from([("digest of old, used again".to_owned(), Timestamp::from_second(9).unwrap())]);
        let spared = HashSet::from(["runs", "it@digest of runs by its digest"].map(str::to_owned));
        assert_eq!(by_last_use(records, &spared, &used), ["old, used again", "newer", "older"]);
    }
}
