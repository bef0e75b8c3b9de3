//! Finds checkpoints that no state refers to.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use object_store::ObjectMeta;
use tracing::warn;
use uuid::Uuid;

use crate::checkpoint::{Checkpoint, CheckpointRef, Target};
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::envelope;
use crate::formats::label::{self, Label};
use crate::formats::manifest::Manifest;
use crate::formats::names::{ObjectId, ObjectName, volumes_prefix};
use crate::store::{Store, summary};
use crate::verify::Verifier;

/// The most checkpoints of one owner and sequence that are returned. Only one of them can have been recorded, but the
/// store does not show which.
const MAX_ATTEMPTS: usize = 4;

/// A complete checkpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Found {
    /// The volume, salvaged copy or repair that wrote it.
    pub owner: Uuid,
    /// The checkpoint.
    pub checkpoint: Checkpoint,
    /// When its manifest was written, in Unix nanoseconds by the store's clock.
    pub written: i64,
    /// `None` if an older release wrote it, or if the label is damaged.
    pub label: Option<Label>,
}

impl Store {
    /// The newest complete checkpoint of each owner in a cluster, among those that `is_wanted` accepts. That function
    /// gets the later of the label's and the store's time. If it accepts an owner's checkpoint, it must accept newer
    /// ones.
    ///
    /// A search holds about 200 bytes for each of the cluster's objects, and one manifest.
    pub async fn newest_checkpoints(
        &self,
        cluster: Uuid,
        is_wanted: impl Fn(Target, i64) -> bool,
    ) -> Result<Vec<Found>, Error> {
        let mut by_owner = BTreeMap::<Uuid, BTreeMap<ObjectId, i64>>::new();
        let add = |object: ObjectMeta| {
            if let Some(ObjectName { id, .. }) = ObjectName::parse(object.location.as_ref())
                && id.pack.is_none()
            {
                let written = object.last_modified.timestamp_nanos_opt().unwrap_or(i64::MAX);
                by_owner.entry(id.owner).or_default().insert(id, written);
            }
        };
        self.backend.list_metadata(&volumes_prefix(cluster), add).await?;
        let mut verifier = Verifier::new(self);
        let mut found = Vec::new();
        for manifests in by_owner.into_values() {
            // An adopted checkpoint can have a higher sequence than its successors, and a copied store has other dates.
            let mut manifests: Vec<_> = manifests.into_iter().rev().collect();
            let mut own = self.first_complete(cluster, &manifests, &is_wanted, &mut verifier).await?;
            if !manifests.is_sorted_by_key(|(_, written)| Reverse(*written)) {
                manifests.sort_by_key(|(_, written)| Reverse(*written));
                let mut latest = self.first_complete(cluster, &manifests, &is_wanted, &mut verifier).await?;
                latest.retain(|latest| own.iter().all(|own| own.checkpoint != latest.checkpoint));
                own.extend(latest);
            }
            found.extend(own);
        }
        Ok(found)
    }

    /// The first complete checkpoint among `manifests` and the other attempts with its sequence, as far as they are wanted.
    async fn first_complete(
        &self,
        cluster: Uuid,
        manifests: &[(ObjectId, i64)],
        is_wanted: &impl Fn(Target, i64) -> bool,
        verifier: &mut Verifier,
    ) -> Result<Vec<Found>, Error> {
        let mut found = Vec::new();
        let mut sequence = None;
        for &(id, written) in manifests {
            if sequence.is_some_and(|sequence| id.sequence != sequence) || found.len() == MAX_ATTEMPTS {
                break;
            }
            let label = self.read_label(&id.label().name(cluster)).await?;
            let time = label.as_ref().map_or(written, |label| label.time.max(written));
            if is_wanted(Target { cluster, owner: id.owner, sequence: id.sequence }, time) {
                match self.examine(cluster, id, verifier).await {
                    Ok(checkpoint) => found.push(Found { owner: id.owner, checkpoint, written, label }),
                    Err(error) if error.is_damage() => {
                        warn!(%error, "skipping an incomplete checkpoint");
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            }
            sequence = Some(id.sequence);
        }
        Ok(found)
    }

    pub(crate) async fn read_label(&self, name: &str) -> Result<Option<Label>, Error> {
        match self.backend.get(name, label::MAX_BYTES).await {
            Ok(bytes) => Ok(Label::decode(&bytes).ok()),
            Err(error) if error.is_damage() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Describes a checkpoint whose digest is not known, and checks that it is complete.
    async fn examine(
        &self,
        cluster: Uuid,
        id: ObjectId,
        verifier: &mut Verifier,
    ) -> Result<Checkpoint, Error> {
        let name = id.name(cluster);
        let bytes = self.backend.get(&name, envelope::MAX_BYTES).await?;
        let (manifest, reference) = blocking_or_shutdown(move || {
            let manifest = Manifest::decode(&bytes).map_err(|reason| Error::damaged(&name, reason))?;
            Ok((manifest, CheckpointRef { name, digest: blake3::hash(&bytes).to_hex().to_string() }))
        })
        .await?;
        verifier.check_manifest(cluster, &manifest).await?;
        Ok(summary(reference, &manifest, 0))
    }
}
