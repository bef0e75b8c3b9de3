//! Checks that the objects of checkpoints exist, and that they have the right data.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use futures::{StreamExt, TryStreamExt, stream};
use uuid::Uuid;

use crate::backend::Route;
use crate::backend::buffers::Buffer;
use crate::checkpoint::CheckpointRef;
use crate::download::unpack;
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::manifest::{Block, Geometry, Manifest, Pack};
use crate::formats::names::{ObjectId, ObjectName, volumes_prefix};
use crate::progress::Progress;
use crate::relay::MAX_NAMES;
use crate::store::{Store, locate};

/// The most requests for sizes at a time.
const CONCURRENT_LOOKUPS: usize = 16;
/// The most packs that are read at a time.
const CONCURRENT_READS: usize = 2;
/// The directory of an upload is listed if the sizes of this many of its packs are needed.
const LIST_FROM: usize = 4;
/// A verifier forgets which blocks it has read once they are in more packs than this. That bounds it to about 50 MiB.
const MAX_READ_PACKS: usize = 200_000;

/// Checks checkpoints. It remembers what it has found, so an object that several of them share is examined once.
///
/// It holds about 150 bytes for each object that it has seen, and one manifest.
pub struct Verifier {
    store: Store,
    reads: Box<dyn Fn(u64) -> bool + Send + Sync>,
    progress: Progress,
    sizes: BTreeMap<ObjectName, u64>,
    /// The offsets of the blocks that were read and are intact.
    read: BTreeMap<ObjectName, BTreeSet<u32>>,
    /// What is wrong with each pack that was read and found corrupt.
    corrupt: BTreeMap<ObjectName, String>,
    /// The names of the checkpoints that have passed.
    whole: HashSet<String>,
}

impl Verifier {
    /// A verifier that reads manifests, and compares the sizes of packs.
    pub fn new(store: &Store) -> Self {
        Self {
            store: store.clone(),
            reads: Box::new(|_| false),
            progress: Progress::default(),
            sizes: BTreeMap::new(),
            read: BTreeMap::new(),
            corrupt: BTreeMap::new(),
            whole: HashSet::new(),
        }
    }

    /// Also reads and verifies the packs that `wanted` selects, and counts their bytes in `progress`. Each pack has a
    /// fixed random number, which `wanted` gets.
    pub fn reading(self, wanted: impl Fn(u64) -> bool + Send + Sync + 'static, progress: &Progress) -> Self {
        Self { reads: Box::new(wanted), progress: progress.clone(), ..self }
    }

    /// Lists all objects of a cluster. That is cheaper than looking up those of many checkpoints.
    pub async fn list(&mut self, cluster: Uuid) -> Result<(), Error> {
        let add = |name: &str, size| self.sizes.extend(ObjectName::parse(name).map(|key| (key, size)));
        self.store.backend.list(&volumes_prefix(cluster), add).await
    }

    /// Fails with the first object of the checkpoint that is missing or damaged; see [`Error::is_damage`].
    pub async fn check(&mut self, checkpoint: &CheckpointRef) -> Result<(), Error> {
        if !self.whole.contains(&checkpoint.name) {
            self.store = self.store.clone().scoped(Some(checkpoint));
            let manifest = self.store.read_manifest(checkpoint).await?;
            self.check_manifest(locate(checkpoint)?.cluster, &manifest).await?;
            self.whole.insert(checkpoint.name.clone());
        }
        Ok(())
    }

    pub(crate) async fn check_manifest(&mut self, cluster: Uuid, manifest: &Manifest) -> Result<(), Error> {
        self.bad_packs(cluster, manifest).await?.into_values().next().map_or(Ok(()), Err)
    }

    /// The manifest's packs that are missing or damaged, by number.
    pub(crate) async fn bad_packs(
        &mut self,
        cluster: Uuid,
        manifest: &Manifest,
    ) -> Result<BTreeMap<u32, Error>, Error> {
        self.look_up(cluster, &manifest.packs).await?;
        self.read_packs(cluster, manifest).await?;
        let packs = (0..).zip(&manifest.packs);
        Ok(packs.filter_map(|(number, pack)| Some((number, self.damage(cluster, pack)?))).collect())
    }

    fn damage(&self, cluster: Uuid, pack: &Pack) -> Option<Error> {
        let key = pack.id.in_cluster(cluster);
        let length = u64::from(pack.length);
        let reason = match self.sizes.get(&key) {
            None => return Some(Error::Missing { object: pack.id.name(cluster) }),
            Some(&size) if size != length => format!("it has {size} bytes instead of {length}"),
            Some(_) => self.corrupt.get(&key)?.clone(),
        };
        Some(Error::damaged(&pack.id.name(cluster), reason))
    }

    /// Asks for the sizes that are not known. A pack that an earlier listing lacks may have been written since.
    async fn look_up(&mut self, cluster: Uuid, packs: &[Pack]) -> Result<(), Error> {
        let unknown =
            packs.iter().map(|pack| pack.id).filter(|id| !self.sizes.contains_key(&id.in_cluster(cluster)));
        let unknown: Vec<_> = unknown.collect();
        let found = self.store.sizes(cluster, unknown).await?;
        self.sizes.extend(found);
        Ok(())
    }

    async fn read_packs(&mut self, cluster: Uuid, manifest: &Manifest) -> Result<(), Error> {
        let is_wanted = |pack: &Pack| {
            pack.id.pack.is_some_and(|number| (self.reads)(number.get()))
                && self.damage(cluster, pack).is_none()
        };
        if !manifest.packs.iter().any(is_wanted) {
            return Ok(());
        }
        let mut unread = Vec::new();
        for (pack, mut blocks) in manifest.packs.iter().zip(manifest.blocks_by_pack()) {
            let read = self.read.get(&pack.id.in_cluster(cluster));
            blocks.retain(|block| read.is_none_or(|read| !read.contains(&block.offset)));
            if is_wanted(pack) && !blocks.is_empty() {
                unread.push((*pack, blocks));
            }
        }
        if self.read.len() > MAX_READ_PACKS {
            self.read.clear();
        }
        let store = &self.store;
        let geometry = manifest.geometry;
        let progress = &self.progress;
        let read = |(pack, blocks): (Pack, Vec<Block>)| async move {
            let offsets: Vec<_> = blocks.iter().map(|block| block.offset).collect();
            let result = store.read_pack(cluster, pack, blocks, geometry, progress).await;
            (pack.id.in_cluster(cluster), result.map(|_| offsets))
        };
        // Damage is only recorded here, so that the caller learns of every bad pack.
        let mut results = stream::iter(unread).map(read).buffer_unordered(CONCURRENT_READS);
        while let Some((key, result)) = results.next().await {
            match result {
                Ok(offsets) => self.read.entry(key).or_default().extend(offsets),
                Err(Error::Missing { .. }) => {
                    self.sizes.remove(&key);
                }
                Err(Error::Damaged { reason, .. }) => {
                    self.corrupt.insert(key, reason);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Store {
    /// Verifies the manifest of each checkpoint, and that each of its packs exists and has the right size. The packs
    /// are not read.
    pub async fn require_complete(&self, checkpoints: Vec<CheckpointRef>) -> Result<(), Error> {
        let mut verifier = Verifier::new(self);
        let mut listed = BTreeSet::new();
        for checkpoint in checkpoints {
            let cluster = locate(&checkpoint)?.cluster;
            if listed.insert(cluster) {
                verifier.list(cluster).await?;
            }
            verifier.check(&checkpoint).await?;
        }
        Ok(())
    }

    /// Fails unless `new` is complete and has the data of `old`. The data is not compared if `old` has no manifest.
    pub async fn require_replacement(&self, old: &CheckpointRef, new: &CheckpointRef) -> Result<(), Error> {
        let mut replacement = self.read_manifest(new).await?;
        Verifier::new(self).check_manifest(locate(new)?.cluster, &replacement).await?;
        let original = match self.read_manifest(old).await {
            Err(error) if error.is_damage() => return Ok(()),
            read => read?,
        };
        let data = |block: &Block| (block.index, block.hash);
        if original.geometry == replacement.geometry
            && original.blocks.iter().map(data).eq(replacement.blocks.iter().map(data))
        {
            // A manifest can list the right hash for wrong bytes, so the blocks that have moved are read.
            let place =
                |packs: &[Pack], block: &Block| (packs[block.pack as usize].id, block.offset, block.length);
            replacement.blocks.retain(|block| {
                original.block(block.index).map(|old| place(&original.packs, old))
                    != Some(place(&replacement.packs, block))
            });
            let mut verifier = Verifier::new(self).reading(|_| true, &Progress::default());
            return verifier.check_manifest(locate(new)?.cluster, &replacement).await;
        }
        Err(Error::Invalid(format!("{} does not have the data of {}", new.name, old.name)))
    }

    /// The sizes of those objects that exist, and possibly of others beside them.
    pub(crate) async fn sizes(
        &self,
        cluster: Uuid,
        mut ids: Vec<ObjectId>,
    ) -> Result<BTreeMap<ObjectName, u64>, Error> {
        ids.sort_unstable();
        if let Route::Relayed(relay, scope) = &self.backend.route {
            let mut sizes = BTreeMap::new();
            for batch in ids.chunks(MAX_NAMES) {
                let names: Vec<_> = batch.iter().map(|id| id.name(cluster)).collect();
                let found = relay.sizes(scope, names).await?;
                sizes.extend(
                    found.into_iter().filter_map(|(name, size)| Some((ObjectName::parse(&name)?, size))),
                );
            }
            return Ok(sizes);
        }
        // Objects with the same label are in the same directory.
        let groups: Vec<_> = ids.chunk_by(|a, b| a.label() == b.label()).map(<[_]>::to_vec).collect();
        let backend = &self.backend;
        let look_up = |group: Vec<ObjectId>| async move {
            let mut sizes = Vec::new();
            if group.len() >= LIST_FROM {
                let add = |name: &str, size| sizes.extend(ObjectName::parse(name).map(|key| (key, size)));
                backend.list(&group[0].directory(cluster), add).await?;
            } else {
                for id in group {
                    sizes.extend(
                        backend.size(&id.name(cluster)).await?.map(|size| (id.in_cluster(cluster), size)),
                    );
                }
            }
            Ok::<_, Error>(sizes)
        };
        let found =
            stream::iter(groups).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS).try_concat().await?;
        Ok(found.into_iter().collect())
    }

    /// Reads a whole pack, and verifies these of its blocks.
    pub(crate) async fn read_pack(
        &self,
        cluster: Uuid,
        pack: Pack,
        blocks: Vec<Block>,
        geometry: Geometry,
        progress: &Progress,
    ) -> Result<Buffer, Error> {
        let name = pack.id.name(cluster);
        let buffer = self.backend.get_range(&name, 0..pack.length.into()).await?;
        progress.extend(pack.length.into());
        progress.advance(pack.length.into());
        blocking_or_shutdown(move || {
            for run in blocks.chunk_by(|a, b| a.offset + a.length == b.offset) {
                let frames = &buffer.bytes[run[0].offset as usize..];
                unpack(&name, frames, run, geometry, None, &Progress::default())?;
            }
            Ok(buffer)
        })
        .await
    }
}
