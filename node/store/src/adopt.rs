//! Copies another cluster's checkpoint.

use futures::{StreamExt, TryStreamExt, stream};
use uuid::Uuid;

use crate::checkpoint::CheckpointRef;
use crate::error::Error;
use crate::formats::manifest::{Block, Pack};
use crate::formats::names::ObjectName;
use crate::progress::Progress;
use crate::store::{Store, StoredManifest, locate};
use crate::verify::Verifier;

/// The most packs that are copied at a time.
const CONCURRENT_PACKS: usize = 4;

impl Store {
    /// Verifies a checkpoint and copies it to `cluster`. `progress` counts the bytes that are copied.
    ///
    /// Each object keeps the rest of its name. Checkpoints therefore go on sharing their packs, the digest stays the
    /// same, and a repeated call skips what is copied already. [`Self::collect`] keeps the copies for as long as the
    /// original is a root.
    pub async fn adopt(
        &self,
        checkpoint: &CheckpointRef,
        cluster: Uuid,
        progress: &Progress,
    ) -> Result<CheckpointRef, Error> {
        let ObjectName { cluster: source, id } = locate(checkpoint)?;
        let StoredManifest { manifest, encoded } = self.read_encoded_manifest(checkpoint).await?;
        let absent = Verifier::new(self).bad_packs(cluster, &manifest).await?;
        let numbered = (0..).zip(manifest.packs.iter().copied().zip(manifest.blocks_by_pack()));
        let packs: Vec<_> =
            numbered.filter(|(number, _)| absent.contains_key(number)).map(|(_, pack)| pack).collect();
        let geometry = manifest.geometry;
        let copy = |(pack, blocks): (Pack, Vec<Block>)| async move {
            let bytes = self.read_pack(source, pack, blocks, geometry, progress).await?;
            self.backend.put(&pack.id.name(cluster), bytes).await
        };
        stream::iter(packs).map(copy).buffer_unordered(CONCURRENT_PACKS).try_collect::<()>().await?;
        let name = id.name(cluster);
        self.backend.put(&name, encoded).await?;
        Ok(CheckpointRef { name, digest: checkpoint.digest.clone() })
    }
}
