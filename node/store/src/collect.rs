//! Garbage collection: mark and sweep, with the marks kept in the store as dated garbage lists.
//!
//! An upload writes *packs* of compressed blocks, a *label* with its volume's name and time, and last a *manifest* that
//! lists the packs of its checkpoint. Their names include their *owner*: the volume, salvaged copy, repair or blob.
//!
//! A run lists the objects first and asks for the roots afterwards. Each listed object was written by an upload that
//! was open at the time. When the roots are read, that upload is still open, or is recorded, or will never be
//! recorded. So a listed object that is neither open nor referenced is garbage.
//!
//! A mark alone never deletes an object: the run that deletes it has found it unreferenced again. A lost mark only
//! delays the deletion. A run can therefore be killed at any point, and runs can overlap.
//!
//! The packs of a manifest that cannot be read look unreferenced, but are needed again if it is put back. While there is
//! such a manifest, a run deletes an upload only if the manifest's name or the upload's date rules it out.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use sandkeeper_system::unix_time;
use sandkeeper_vocabulary::nanos;
use tracing::warn;
use uuid::Uuid;

use crate::backend::directory;
use crate::checkpoint::CheckpointRef;
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::manifest::Pack;
use crate::formats::names::{ListId, ObjectId, ObjectName, garbage_prefix, volumes_prefix};
use crate::formats::{envelope, garbage};
use crate::store::{Store, locate};

/// The most manifests that a run holds in memory.
const CONCURRENT_MANIFESTS: usize = 4;
/// The most labels that a run reads at a time.
const CONCURRENT_LABELS: usize = 16;
/// An upload is newer than a checkpoint if it is dated this much later. Different clocks have dated the two.
const MAX_SKEW_NANOS: i64 = nanos::HOUR;

/// What garbage collection must keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roots {
    /// The checkpoints in use. For those of other clusters, the copies that [`Store::adopt`] makes are kept.
    pub checkpoints: Vec<CheckpointRef>,
    /// For each owner, the first sequence number that may still be recorded. Its objects with that number or a
    /// higher one are kept.
    pub open_uploads: BTreeMap<Uuid, u64>,
    /// The time of each checkpoint's data in Unix nanoseconds, by name. A checkpoint refers to no later upload.
    pub times: BTreeMap<String, i64>,
}

impl Roots {
    fn is_open(&self, object: &ObjectId) -> bool {
        self.open_uploads.get(&object.owner).is_some_and(|first| object.sequence >= *first)
    }
}

/// The result of a run of garbage collection. It counts manifests, labels and packs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Collection {
    /// The objects that the cluster had at the start of the run.
    pub listed: u64,
    /// The objects that the run found unreferenced for the first time.
    pub marked: u64,
    /// The objects that the run deleted.
    pub deleted: u64,
    /// The size of the deleted objects.
    pub deleted_bytes: u64,
    /// The size of the listed objects that remain.
    pub stored_bytes: u64,
    /// The referenced manifests that are missing or damaged.
    pub lost_manifests: u64,
}

/// Objects with their sizes.
type Objects = BTreeMap<ObjectId, u64>;

/// What a run finds when it reads the manifest of a checkpoint in use.
enum Root {
    Read(ObjectId, Vec<Pack>),
    /// It is missing or damaged.
    Lost(ObjectId),
    /// It is missing or damaged, and belongs to another cluster.
    Foreign,
}

/// A referenced manifest that is missing or damaged.
struct LostManifest {
    id: ObjectId,
    /// The latest time of an upload that the manifest may refer to.
    horizon: i64,
}

impl Store {
    /// Marks the cluster's unreferenced objects, and deletes those that earlier runs marked at least `retention`
    /// before `now`. A mark's date is `now` plus the time until `roots` returns.
    ///
    /// `roots` is called once, after the listing, and must reflect everything that was recorded before that call. If
    /// it fails, the run changes nothing. A missing or damaged manifest keeps all objects that it may refer to.
    ///
    /// A run holds about 150 bytes for each of the cluster's objects, 4 manifests and one garbage list.
    pub async fn collect<E: Display, F: Future<Output = Result<Roots, E>>>(
        &self,
        cluster: Uuid,
        now: SystemTime,
        retention: Duration,
        roots: impl FnOnce() -> F,
    ) -> Result<Collection, Error> {
        let started = Instant::now();
        // The lists are listed first, so a marked object that the second listing lacks is already deleted.
        let mut lists = Vec::new();
        self.backend
            .list(&garbage_prefix(cluster), |name, _| lists.extend(ListId::parse(cluster, name)))
            .await?;
        let mut objects = Objects::new();
        let add = |name: &str, size| objects.extend(ObjectName::parse(name).map(|name| (name.id, size)));
        self.backend.list(&volumes_prefix(cluster), add).await?;
        let listed = objects.len() as u64;
        let listed_bytes = objects.values().sum::<u64>();
        let walk = move |root: &Path| {
            let mut files = directory::temporary_files(root, &volumes_prefix(cluster))?;
            files.extend(directory::temporary_files(root, &garbage_prefix(cluster))?);
            Ok(files)
        };
        let temporary = self.backend.in_directory("list temporary files", listed, walk).await?;

        let mut roots = roots().await.map_err(|error| Error::Roots(error.to_string()))?;
        let date = unix_millis(now + started.elapsed());
        let mut unreferenced = objects;
        let lost = self.remove_referenced(cluster, &mut roots, &mut unreferenced).await?;
        unreferenced.retain(|object, _| !roots.is_open(object));

        let mut result = Collection { listed, lost_manifests: lost.len() as u64, ..Collection::default() };
        let is_expired =
            |list: ListId| u128::from(list.date) + retention.as_millis() <= u128::from(unix_millis(now));
        // If overlapping runs marked an object twice, the newer mark counts.
        lists.sort_unstable();
        for list in lists.into_iter().rev() {
            let deleted = self.sweep(cluster, list, is_expired(list), &lost, &mut unreferenced).await?;
            result.deleted += deleted.len() as u64;
            result.deleted_bytes += deleted.values().sum::<u64>();
        }
        result.stored_bytes = listed_bytes - result.deleted_bytes;
        // The sweeps have taken out every object that has a mark.
        let unmarked: Vec<_> = unreferenced.into_keys().collect();
        result.marked = unmarked.len() as u64;
        for objects in unmarked.chunks(garbage::MAX_OBJECTS) {
            self.write_list(cluster, date, objects.to_vec()).await?;
        }

        let abandoned = temporary.into_iter().filter(|file| {
            ObjectName::parse(&file.object).is_some_and(|name| !roots.is_open(&name.id))
                || ListId::parse(cluster, &file.object).is_some_and(is_expired)
        });
        for file in abandoned.collect::<Vec<_>>() {
            self.backend
                .in_directory("delete a file", 0, move |_| directory::remove_temporary(&file.path))
                .await?;
        }
        Ok(result)
    }

    /// Removes the manifests and packs of the roots from `objects`. Returns the manifests that it cannot read.
    async fn remove_referenced(
        &self,
        cluster: Uuid,
        roots: &mut Roots,
        objects: &mut Objects,
    ) -> Result<Vec<LostManifest>, Error> {
        let mut checkpoints = std::mem::take(&mut roots.checkpoints);
        let mut lost = Vec::new();
        checkpoints.sort_unstable();
        checkpoints.dedup();
        let read = |checkpoint: CheckpointRef| async move {
            let ObjectName { cluster: writer, id } = locate(&checkpoint)?;
            match self.read_manifest(&checkpoint).await {
                Err(error) if error.is_damage() && writer != cluster => Ok::<_, Error>(Root::Foreign),
                Err(error) if error.is_damage() => {
                    mark(Mark::ManifestLost);
                    warn!(%error, "cannot read a manifest; keeping the objects that it may refer to");
                    Ok(Root::Lost(id))
                }
                manifest => Ok(Root::Read(id, manifest?.packs)),
            }
        };
        let mut manifests = pin!(stream::iter(checkpoints).map(read).buffer_unordered(CONCURRENT_MANIFESTS));
        while let Some(root) = manifests.try_next().await? {
            let (id, packs) = match root {
                Root::Foreign => continue,
                Root::Read(id, packs) => (id, packs),
                Root::Lost(id) => {
                    let time = roots.times.get(&id.name(cluster)).copied().unwrap_or(i64::MAX);
                    lost.push(LostManifest { id, horizon: time.saturating_add(MAX_SKEW_NANOS) });
                    (id, Vec::new())
                }
            };
            objects.remove(&id);
            objects.remove(&id.label());
            for pack in packs {
                let is_shared = (pack.id.owner, pack.id.sequence) != (id.owner, id.sequence);
                // Only tests plant this bug, to prove that they notice the loss of an earlier checkpoint's packs.
                if !(is_shared && planted(Bug::CollectSharedPacks)) {
                    objects.remove(&pack.id);
                }
            }
        }
        Ok(lost)
    }

    /// Removes the uploads that a lost manifest may refer to from `garbage`. The next run marks them again.
    async fn keep_possibly_referenced(
        &self,
        cluster: Uuid,
        lost: &[LostManifest],
        garbage: &mut Objects,
    ) -> Result<(), Error> {
        // All objects of one upload have the same label, which has its date.
        let with_horizon = |object: &ObjectId| {
            let horizons = lost.iter().filter(|lost| lost.id.may_refer_to(*object)).map(|lost| lost.horizon);
            Some((object.label(), horizons.max()?))
        };
        let suspects: BTreeMap<_, _> = garbage.keys().filter_map(with_horizon).collect();
        let check = |(id, horizon): (ObjectId, i64)| async move {
            let label = self.read_label(&id.name(cluster)).await?;
            Ok::<_, Error>(label.is_none_or(|label| label.time <= horizon).then_some(id))
        };
        let checked: Vec<_> =
            stream::iter(suspects).map(check).buffer_unordered(CONCURRENT_LABELS).try_collect().await?;
        let kept_labels: BTreeSet<_> = checked.into_iter().flatten().collect();
        garbage.retain(|object, _| !kept_labels.contains(&object.label()));
        Ok(())
    }

    /// Takes the objects of a list out of `unreferenced`, and removes all others from the list. If the list has
    /// expired, deletes it with its objects, and returns those.
    async fn sweep(
        &self,
        cluster: Uuid,
        list: ListId,
        expired: bool,
        lost: &[LostManifest],
        unreferenced: &mut Objects,
    ) -> Result<Objects, Error> {
        let name = list.name(cluster);
        let marked = match self.read_list(name.clone()).await {
            Ok(marked) => marked,
            // An overlapping run has replaced or deleted the list.
            Err(Error::Missing { .. }) => return Ok(Objects::new()),
            Err(error @ Error::Damaged { .. }) => {
                warn!(%error, "discarding a garbage list; the retention of its objects starts again");
                Vec::new()
            }
            Err(error) => return Err(error),
        };
        let mut garbage: Objects =
            marked.iter().filter_map(|object| unreferenced.remove_entry(object)).collect();
        if expired {
            mark(Mark::GarbageDeleted);
            self.keep_possibly_referenced(cluster, lost, &mut garbage).await?;
            // Manifests go first, so that a checkpoint does not appear to exist without its packs.
            let (manifests, packs): (Vec<ObjectId>, _) = garbage.keys().partition(|id| id.pack.is_none());
            for objects in [manifests, packs] {
                self.backend.delete(objects.iter().map(|id| id.name(cluster)).collect()).await?;
            }
        } else if !garbage.is_empty() {
            if garbage.len() == marked.len() {
                return Ok(Objects::new());
            }
            self.write_list(cluster, list.date, garbage.keys().copied().collect()).await?;
        }
        self.backend.delete(vec![name]).await?;
        Ok(if expired { garbage } else { Objects::new() })
    }

    async fn read_list(&self, name: String) -> Result<Vec<ObjectId>, Error> {
        let bytes = self.backend.get(&name, envelope::MAX_BYTES).await?;
        blocking_or_shutdown(move || garbage::decode(&bytes).map_err(|reason| Error::damaged(&name, reason)))
            .await
    }

    async fn write_list(&self, cluster: Uuid, date: u64, objects: Vec<ObjectId>) -> Result<(), Error> {
        let bytes = blocking_or_shutdown(move || garbage::encode(&objects)).await?;
        self.backend.put(&ListId::new(date).name(cluster), bytes).await
    }
}

fn unix_millis(time: SystemTime) -> u64 {
    unix_time::since_epoch(time).as_millis() as u64
}
