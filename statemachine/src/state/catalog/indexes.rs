//! Which images have an index, which need one, and who makes it.

use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdSet;

use crate::fleet::capabilities::Capabilities;
use crate::image::{BlobState, INDEX_LEASE, ImageIndex, IndexProgress, Item, ItemKey, LayerIndex};
use crate::image_name::{BlobDigest, ClusterImage};
use crate::state::State;
use crate::values::ids::{AgentId, Label};
use crate::version::INDEXES_SINCE;

/// The images whose indexing has not finished.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct Unindexed {
    waiting: OrdSet<ClusterImage>,
    assigned: OrdSet<ClusterImage>,
}

impl State {
    /// The index record of an image.
    pub fn image_index(&self, image: &ClusterImage) -> Option<&Arc<ImageIndex>> {
        let record = self.catalog_record(&image.namespace, &ItemKey::Index(image.digest))?;
        if let Item::Index(index) = &record.item { Some(index) } else { None }
    }

    /// The indexes that have a blob. This scans all those of the namespace.
    pub(crate) fn indexes_with(
        &self,
        namespace: &Label,
        blob: BlobDigest,
    ) -> impl Iterator<Item = &Arc<ImageIndex>> {
        self.catalog_from(namespace, Bound::Included(ItemKey::Index(BlobDigest::default())))
            .map_while(|record| if let Item::Index(index) = &record.item { Some(index) } else { None })
            .filter(move |index| index.blobs().any(|own| own == blob))
    }

    /// Whether none of the blobs of an index is known to be damaged.
    pub fn is_intact_index(&self, namespace: &Label, index: &ImageIndex) -> bool {
        index.layers.iter().all(|layer| self.is_intact_layer_index(namespace, layer))
    }

    pub(crate) fn is_intact_layer_index(&self, namespace: &Label, index: &LayerIndex) -> bool {
        let is_intact =
            |digest| self.blob(namespace, digest).is_some_and(|blob| blob.state != BlobState::Damaged);
        index.blobs().into_iter().all(is_intact)
    }

    /// Whether an agent can index images now.
    pub fn can_index(&self, agent: &AgentId) -> bool {
        let has_feature = self.agent(agent).is_some_and(|agent| {
            agent.spec.effective_capabilities().features.contains(Capabilities::INDEX_IMAGES)
        });
        has_feature && self.cluster_version() >= INDEXES_SINCE && !self.is_lost(agent)
    }

    /// The agent that is indexing an image. An assignment lapses with its lease, and while its agent cannot work.
    pub fn indexer_of(&self, image: &ClusterImage) -> Option<&AgentId> {
        let record = self.catalog_record(&image.namespace, &ItemKey::Index(image.digest))?;
        let Item::Index(index) = &record.item else { return None };
        let IndexProgress::Assigned(agent) = &index.progress else { return None };
        (self.last_time() < record.time.plus(INDEX_LEASE) && self.can_index(agent)).then_some(agent)
    }

    /// The images that are being indexed, with their agents.
    pub fn indexing(&self) -> impl Iterator<Item = (&ClusterImage, &AgentId)> {
        self.catalogs.unindexed.assigned.iter().filter_map(|image| Some((image, self.indexer_of(image)?)))
    }

    /// The images that wait for an agent to index them.
    pub fn images_to_index(&self) -> impl Iterator<Item = &ClusterImage> {
        let Unindexed { waiting, assigned } = &self.catalogs.unindexed;
        assigned.iter().chain(waiting).filter(|image| self.needs_indexer(image))
    }

    /// The copy of one container's files is not worth an index, so the image must have a name or a template.
    pub(crate) fn needs_indexer(&self, image: &ClusterImage) -> bool {
        let Unindexed { waiting, assigned } = &self.catalogs.unindexed;
        let is_open =
            waiting.contains(image) || (assigned.contains(image) && self.indexer_of(image).is_none());
        is_open && self.uses.images.get(image) > 0
    }

    /// Updates [`Unindexed`] after the record with this key has changed.
    pub(super) fn track_index(&mut self, namespace: &Label, key: &ItemKey) {
        let (ItemKey::Image(digest) | ItemKey::Index(digest)) = *key else { return };
        let image = ClusterImage::new(namespace, digest);
        let exists = self.catalog_record(namespace, &ItemKey::Image(digest)).is_some();
        let progress = self.image_index(&image).map(|index| &index.progress);
        let is_waiting = exists && matches!(progress, None | Some(IndexProgress::Waiting));
        let is_assigned = exists && matches!(progress, Some(IndexProgress::Assigned(_)));
        let Unindexed { waiting, assigned } = &mut self.catalogs.unindexed;
        for (set, is_member) in [(waiting, is_waiting), (assigned, is_assigned)] {
            if is_member {
                set.insert(image.clone());
            } else {
                set.remove(&image);
            }
        }
    }
}
