//! Garbage collection: mark and sweep, with the marks kept in the store as dated garbage lists.
//!
//! A run lists the objects first and asks for the roots afterwards. Each listed object was written by an upload that
//! was open at the time. When the roots are read, that upload is still open, or is recorded, or will never be
//! recorded. So a listed object that is neither open nor referenced is garbage.
//!
//! A mark alone never deletes an object: the run that deletes it has found it unreferenced again. A lost mark only
//! delays the deletion. A run can therefore be killed at any point, and runs can overlap.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_failpoints::{Bug, planted};
use tracing::warn;
use uuid::Uuid;

use crate::checkpoint::CheckpointRef;
use crate::error::{Error, blocking};
use crate::names::{ListId, ObjectId, garbage_prefix, volumes_prefix};
use crate::store::{Store, locate};
use crate::{directory, envelope, garbage};

/// The most manifests that a run holds in memory.
const CONCURRENT_MANIFESTS: usize = 4;

/// What garbage collection must keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roots {
    /// The checkpoints in use. For those of other clusters, the copies that [`Store::adopt`] makes are kept.
    pub checkpoints: Vec<CheckpointRef>,
    /// For each owner, the first sequence number that may still be recorded. Its objects with that number or a
    /// higher one are kept.
    pub open_uploads: BTreeMap<Uuid, u64>,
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
}

/// Objects with their sizes.
type Objects = BTreeMap<ObjectId, u64>;

impl Store {
    /// Marks the cluster's unreferenced objects, and deletes those that earlier runs marked at least `retention`
    /// before `now`. A mark's date is `now` plus the time until `roots` returns.
    ///
    /// `roots` is called once, after the listing, and must reflect everything that was recorded before that call. If
    /// it fails, or a referenced manifest is missing or damaged, the run changes nothing.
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
        let add = |name: &str, size| objects.extend(ObjectId::parse(name).map(|(_, id)| (id, size)));
        self.backend.list(&volumes_prefix(cluster), add).await?;
        let (listed, listed_bytes) = (objects.len() as u64, objects.values().sum::<u64>());
        let walk = move |root: &Path| {
            let mut files = directory::temporary_files(root, &volumes_prefix(cluster))?;
            files.extend(directory::temporary_files(root, &garbage_prefix(cluster))?);
            Ok(files)
        };
        let temporary = self.backend.in_directory("list temporary files", listed, walk).await?;

        let mut roots = roots().await.map_err(|error| Error::Roots(error.to_string()))?;
        let date = unix_millis(now + started.elapsed());
        self.remove_referenced(cluster, std::mem::take(&mut roots.checkpoints), &mut objects).await?;
        objects.retain(|object, _| !roots.is_open(object));

        let mut result = Collection { listed, ..Collection::default() };
        let is_expired =
            |list: ListId| u128::from(list.date) + retention.as_millis() <= u128::from(unix_millis(now));
        // If overlapping runs marked an object twice, the newer mark counts.
        lists.sort_unstable();
        for list in lists.into_iter().rev() {
            let deleted = self.sweep(cluster, list, is_expired(list), &mut objects).await?;
            result.deleted += deleted.len() as u64;
            result.deleted_bytes += deleted.values().sum::<u64>();
        }
        result.stored_bytes = listed_bytes - result.deleted_bytes;
        result.marked = objects.len() as u64;
        let unmarked: Vec<_> = objects.into_keys().collect();
        for objects in unmarked.chunks(garbage::MAX_OBJECTS) {
            self.write_list(cluster, date, objects.to_vec()).await?;
        }

        let abandoned = temporary.into_iter().filter(|(_, name)| {
            ObjectId::parse(name).is_some_and(|(_, object)| !roots.is_open(&object))
                || ListId::parse(cluster, name).is_some_and(is_expired)
        });
        for (file, _) in abandoned.collect::<Vec<_>>() {
            self.backend
                .in_directory("delete a file", 0, move |_| directory::remove_temporary(&file))
                .await?;
        }
        Ok(result)
    }

    /// Removes the manifests and packs of `checkpoints` from `objects`.
    async fn remove_referenced(
        &self,
        cluster: Uuid,
        mut checkpoints: Vec<CheckpointRef>,
        objects: &mut Objects,
    ) -> Result<(), Error> {
        checkpoints.sort_unstable();
        checkpoints.dedup();
        let read = |checkpoint: CheckpointRef| async move {
            let (writer, id) = locate(&checkpoint)?;
            match self.read_manifest(&checkpoint).await {
                Err(error) if error.is_damage() && writer != cluster => Ok::<_, Error>(None),
                manifest => Ok(Some((id, manifest?.packs))),
            }
        };
        let mut manifests = pin!(stream::iter(checkpoints).map(read).buffer_unordered(CONCURRENT_MANIFESTS));
        while let Some(manifest) = manifests.try_next().await? {
            let Some((id, packs)) = manifest else { continue };
            objects.remove(&id);
            objects.remove(&id.label());
            for pack in packs {
                let shared = (pack.id.owner, pack.id.sequence) != (id.owner, id.sequence);
                if !(shared && planted(Bug::CollectSharedPacks)) {
                    objects.remove(&pack.id);
                }
            }
        }
        Ok(())
    }

    /// Takes the objects of a list out of `unreferenced`, and strikes all others from the list. If the list has
    /// expired, deletes it with its objects, and returns those.
    async fn sweep(
        &self,
        cluster: Uuid,
        list: ListId,
        expired: bool,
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
        let garbage: Objects = marked.iter().filter_map(|object| unreferenced.remove_entry(object)).collect();
        if expired {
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
        blocking(move || garbage::decode(&bytes).map_err(|reason| Error::damaged(&name, reason))).await
    }

    async fn write_list(&self, cluster: Uuid, date: u64, objects: Vec<ObjectId>) -> Result<(), Error> {
        let bytes = blocking(move || garbage::encode(&objects)).await?;
        self.backend.put(&ListId::new(date).name(cluster), bytes).await
    }
}

fn unix_millis(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
