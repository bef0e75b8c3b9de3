//! Uploads an image as a checkpoint.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use futures::{TryStreamExt, stream};
use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use tracing::warn;

use crate::checkpoint::{Checkpoint, CheckpointRef, Target};
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::label::Label;
use crate::formats::manifest::{Block, Geometry, Manifest, Pack};
use crate::formats::names::ObjectId;
use crate::image::{Allocation, Image};
use crate::packer::{Packer, Step};
use crate::progress::Progress;
use crate::store::{Store, locate};
use crate::store_url::StoreUrl;
use crate::verify::Verifier;

/// The most packs that one upload fills or sends at a time.
const CONCURRENT_PACKS: usize = 4;

/// A checkpoint may spend this many bytes on compaction, or half the size of its changes if that is more.
const COMPACTION_BYTES: u64 = 8 << 20;

/// The upload of one checkpoint. It remembers the packs that are stored, so that [`Store::upload`] resumes after a
/// failure or cancellation.
#[derive(Debug)]
pub struct Upload {
    target: Target,
    image: PathBuf,
    parent: Option<CheckpointRef>,
    changed: Option<Vec<Range<u64>>>,
    label: Option<Label>,
    reads_parent: bool,
    parent_damage: Option<String>,
    sent: Sent,
}

/// The packs that an upload has stored, and their blocks by index.
#[derive(Debug, Default)]
struct Sent {
    store: Option<StoreUrl>,
    packs: Vec<Pack>,
    blocks: BTreeMap<u32, Block>,
}

impl Sent {
    fn bytes(&self) -> u64 {
        self.packs.iter().map(|pack| u64::from(pack.length)).sum()
    }
}

impl Upload {
    /// Prepares the upload of `image`, which must not change while this value is in use. `parent` must stay
    /// referenced until the new checkpoint is, because the two share packs.
    pub fn new(target: Target, image: impl Into<PathBuf>, parent: Option<CheckpointRef>) -> Self {
        let image = image.into();
        let sent = Sent::default();
        Self {
            target,
            image,
            parent,
            changed: None,
            label: None,
            reads_parent: false,
            parent_damage: None,
            sent,
        }
    }

    /// Stores a label beside the manifest.
    pub fn with_label(self, label: Label) -> Self {
        Self { label: Some(label), ..self }
    }

    /// Reads and verifies the parent's packs before it shares them. Otherwise only their sizes are compared.
    pub fn reading_parent(self) -> Self {
        Self { reads_parent: true, ..self }
    }

    /// What the last attempt found missing or damaged in the parent. It has uploaded those blocks again.
    pub fn parent_damage(&self) -> Option<&str> {
        self.parent_damage.as_deref()
    }

    /// Promises that the image equals the parent outside `ranges`, so that other blocks need not be read. Ranges
    /// that have become holes may be omitted.
    pub fn with_changed(self, ranges: Vec<Range<u64>>) -> Self {
        Self { changed: Some(ranges), ..self }
    }

    /// Returns the blocks that must be read, and the parent's blocks that are known to be unchanged.
    fn plan(
        &self,
        allocation: &[Allocation],
        geometry: Geometry,
        parent: Option<&Manifest>,
    ) -> (Vec<u32>, Vec<Block>) {
        let is_comparable =
            self.parent_damage.is_none() && parent.is_some_and(|parent| parent.geometry == geometry);
        let hint = self.changed.as_ref().filter(|_| is_comparable);
        let mut suspect = vec![hint.is_none(); allocation.len()];
        for index in hint.into_iter().flatten().flat_map(|range| geometry.overlapping(range)) {
            suspect[index as usize] = true;
        }
        let mut read = Vec::new();
        let mut unchanged = Vec::new();
        for (index, allocation) in (0..).zip(allocation) {
            match allocation {
                _ if self.sent.blocks.contains_key(&index) => {}
                Allocation::Hole => {}
                Allocation::Full if !suspect[index as usize] => {
                    unchanged.extend(parent.and_then(|parent| parent.block(index)));
                }
                // The hole in a partial block may be new.
                Allocation::Full | Allocation::Partial => read.push(index),
            }
        }
        (read, unchanged)
    }
}

impl Store {
    /// Stores the blocks that differ from the parent, and then the manifest. Returns `None`, and writes nothing, if
    /// the image equals the parent.
    ///
    /// The checkpoint shares only packs that exist and have the right size. All blocks are stored if the parent belongs
    /// to another cluster, or its manifest is missing or damaged.
    ///
    /// Besides the store's buffers, an upload holds about 200 bytes for each block.
    pub async fn upload(
        &self,
        upload: &mut Upload,
        progress: &Progress,
    ) -> Result<Option<Checkpoint>, Error> {
        if upload.sent.store.as_ref() != Some(self.url()) {
            upload.sent = Sent { store: Some(self.url().clone()), ..Sent::default() };
        }
        let path = upload.image.clone();
        let (image, geometry, allocation) = blocking_or_shutdown(move || {
            let image = Image::open(&path)?;
            let geometry = Geometry::new(image.size)?;
            let allocation = image.allocation(geometry)?;
            Ok((Arc::new(image), geometry, allocation))
        })
        .await?;
        let parent = self.usable_parent(upload, geometry, progress).await?.map(Arc::new);
        self.forget_lost_packs(upload, geometry).await?;
        let (read, mut unchanged) = upload.plan(&allocation, geometry, parent.as_deref());

        let length = |index: &u32| geometry.length(*index);
        let resumed = upload.sent.blocks.keys().map(length).sum::<u64>();
        progress.start(resumed + read.iter().map(length).sum::<u64>());
        progress.advance(resumed);

        // Each attempt has its own directory, because a write that seemed to fail may have succeeded.
        let shared = parent.as_ref().map_or(&[][..], |parent| &parent.packs[..]);
        let id = ObjectId::new_manifest(upload.target, shared.iter().map(|pack| pack.id));
        let packer = |parent, indexes: Vec<u32>| Packer {
            image: image.clone(),
            geometry,
            parent,
            remaining: indexes.into_iter(),
            buffers: self.backend.buffers.clone(),
            progress: progress.clone(),
        };
        unchanged.extend(self.send_packs(packer(parent.clone(), read), id, upload).await?);

        let mut manifest = Manifest { blocks: unchanged, ..Manifest::blank(geometry) };
        if let Some(parent) = parent {
            let same_blocks = upload.sent.blocks.is_empty() && manifest.blocks.len() == parent.blocks.len();
            if same_blocks && parent.geometry == geometry && upload.parent_damage.is_none() {
                return Ok(None);
            }
            manifest.packs.clone_from(&parent.packs);
        }

        let moved = evacuate_sparse_packs(&mut manifest, COMPACTION_BYTES.max(upload.sent.bytes() / 2));
        progress.extend(moved.iter().map(length).sum());
        self.send_packs(packer(None, moved), id, upload).await?;

        let first = manifest.packs.len() as u32;
        manifest.packs.extend(&upload.sent.packs);
        manifest
            .blocks
            .extend(upload.sent.blocks.values().map(|block| Block { pack: first + block.pack, ..*block }));
        manifest.blocks.sort_by_key(|block| block.index);
        let cluster = upload.target.cluster;
        let mut bytes = upload.sent.bytes();
        if let Some(label) = &upload.label {
            let label = label.encode()?;
            bytes += label.len() as u64;
            self.backend.put(&id.label().name(cluster), label).await?;
        }
        self.write_manifest(id.name(cluster), manifest, bytes).await.map(Some)
    }

    /// The part of the parent's manifest whose packs the new checkpoint can share.
    async fn usable_parent(
        &self,
        upload: &mut Upload,
        geometry: Geometry,
        progress: &Progress,
    ) -> Result<Option<Manifest>, Error> {
        upload.parent_damage = None;
        let Some(parent) = &upload.parent else { return Ok(None) };
        let cluster = upload.target.cluster;
        // Another cluster may delete its packs, so they are never shared.
        if locate(parent)?.cluster != cluster {
            return Ok(None);
        }
        let (usable, damage) = match self.read_manifest(parent).await {
            Ok(manifest) if manifest.geometry.block_size != geometry.block_size => (None, None),
            Ok(manifest) if planted(Bug::StoreNotChecked) => (Some(manifest), None),
            Ok(mut manifest) => {
                let reads = upload.reads_parent;
                let mut verifier = Verifier::new(self).reading(move |_| reads, progress);
                let bad = verifier.bad_packs(cluster, &manifest).await?;
                manifest.blocks.retain(|block| !bad.contains_key(&block.pack));
                (Some(manifest), bad.into_values().next())
            }
            Err(error) if error.is_damage() => (None, Some(error)),
            Err(error) => return Err(error),
        };
        if let Some(error) = damage {
            mark(Mark::DamagedParentUploaded);
            warn!(%error, "the parent checkpoint is damaged; uploading its data again");
            upload.parent_damage = Some(error.to_string());
        }
        Ok(usable)
    }

    /// Makes the upload send again what the store has lost since an earlier attempt.
    async fn forget_lost_packs(&self, upload: &mut Upload, geometry: Geometry) -> Result<(), Error> {
        let sent = Manifest { packs: upload.sent.packs.clone(), ..Manifest::blank(geometry) };
        let lost = Verifier::new(self).bad_packs(upload.target.cluster, &sent).await?;
        upload.sent.blocks.retain(|_, block| !lost.contains_key(&block.pack));
        Ok(())
    }

    /// Stores the packer's packs beside `manifest`, and records each in `upload`. Returns the unchanged blocks.
    async fn send_packs(
        &self,
        packer: Packer,
        manifest: ObjectId,
        upload: &mut Upload,
    ) -> Result<Vec<Block>, Error> {
        let cluster = upload.target.cluster;
        let geometry = packer.geometry;
        let progress = packer.progress.clone();
        let send = |Step { pack: buffer, packed, unchanged }| async move {
            if packed.is_empty() {
                return Ok((None, unchanged));
            }
            let pack = Pack { id: manifest.new_pack(), length: buffer.bytes.len() as u32 };
            self.backend.put(&pack.id.name(cluster), buffer).await?;
            Ok((Some((pack, packed)), unchanged))
        };
        let steps = stream::try_unfold(packer, Packer::next);
        let mut steps = pin!(steps.map_ok(send).try_buffer_unordered(CONCURRENT_PACKS));
        let mut all_unchanged = Vec::new();
        while let Some((stored, unchanged)) = steps.try_next().await? {
            all_unchanged.extend(unchanged);
            // Each pack is recorded as soon as it is stored, so that a later attempt resumes after it.
            let Some((pack, blocks)) = stored else { continue };
            for block in blocks {
                progress.advance(geometry.length(block.index));
                upload
                    .sent
                    .blocks
                    .insert(block.index, Block { pack: upload.sent.packs.len() as u32, ..block });
            }
            upload.sent.packs.push(pack);
        }
        Ok(all_unchanged)
    }
}

/// Removes the blocks of packs that are more than half dead from `manifest`, and returns their indexes for uploading
/// again. Otherwise one live block would keep a whole pack from being collected. The emptiest packs go first, until
/// their live bytes would exceed `budget`.
fn evacuate_sparse_packs(manifest: &mut Manifest, mut budget: u64) -> Vec<u32> {
    let live = manifest.live_bytes();
    let length = |pack: usize| u64::from(manifest.packs[pack].length);
    let mut sparse: Vec<_> = (0..live.len()).filter(|&pack| live[pack] * 2 < length(pack)).collect();
    sparse.sort_by_key(|&pack| live[pack] * 1000 / length(pack));
    let mut evacuated = vec![false; live.len()];
    for pack in sparse {
        let Some(rest) = budget.checked_sub(live[pack]) else { break };
        budget = rest;
        evacuated[pack] = true;
    }
    let moved = manifest.blocks.extract_if(.., |block| evacuated[block.pack as usize]);
    let mut moved: Vec<_> = moved.map(|block| block.index).collect();
    moved.sort_unstable();
    moved
}
