//! Assigning and recording the indexing of images.

use std::sync::Arc;

use crate::command::IndexAction;
use crate::draft::{Cause, Draft};
use crate::image::{CatalogChange, ImageIndex, IndexProgress, Item, LayerIndex, MAX_BLOBS};
use crate::image_name::{BlobDigest, ClusterImage};
use crate::limits::{MAX_TEXT_BYTES, bounded};
use crate::rejection::Rejection;
use crate::values::ids::{AgentId, Label};

/// The most images that one damaged blob renews. They all get back the same blob, which repairs the others too.
const RENEWED_AT_ONCE: usize = 8;

impl Draft {
    /// May fail after it has added events.
    pub(super) fn decide_index(
        &mut self,
        cause: &mut Cause,
        image: &ClusterImage,
        action: &IndexAction,
    ) -> Result<(), Rejection> {
        match action {
            IndexAction::Assign(agent) => self.assign_index(cause, image, agent),
            // The result may be a repeat, or come after another agent has taken over.
            IndexAction::Finish(agent, _) if self.state().indexer_of(image) != Some(agent) => {}
            IndexAction::Finish(_, Err(why)) => {
                self.set_index_progress(
                    cause,
                    image,
                    IndexProgress::Failed(bounded(why.clone(), MAX_TEXT_BYTES)),
                );
            }
            IndexAction::Finish(_, Ok(layers)) => self.record_index(cause, image, layers)?,
        }
        Ok(())
    }

    /// Does nothing unless the image needs an agent, and this one can do the work.
    pub(super) fn assign_index(&mut self, cause: &mut Cause, image: &ClusterImage, agent: &AgentId) {
        if self.state().needs_indexer(image) && self.state().can_index(agent) {
            self.set_index_progress(cause, image, IndexProgress::Assigned(agent.clone()));
        }
    }

    /// Lets an image be indexed again if that has failed, its index is damaged, or it `has_grown` by a platform.
    pub(super) fn renew_index(&mut self, cause: &mut Cause, image: &ClusterImage, has_grown: bool) {
        let Some(index) = self.state().image_index(image) else { return };
        let is_outdated = match index.progress {
            IndexProgress::Waiting => false,
            IndexProgress::Assigned(_) => has_grown,
            IndexProgress::Ready => has_grown || !self.state().is_intact_index(&image.namespace, index),
            IndexProgress::Failed(_) => true,
        };
        if is_outdated {
            self.set_index_progress(cause, image, IndexProgress::Waiting);
        }
    }

    /// Lets images be indexed again whose index has this damaged blob.
    pub(super) fn renew_indexes_with(&mut self, cause: &mut Cause, namespace: &Label, blob: BlobDigest) {
        let images: Vec<_> = self
            .state()
            .indexes_with(namespace, blob)
            .filter(|index| index.progress == IndexProgress::Ready)
            .map(|index| ClusterImage::new(namespace, index.image))
            .take(RENEWED_AT_ONCE)
            .collect();
        for image in &images {
            self.set_index_progress(cause, image, IndexProgress::Waiting);
        }
    }

    fn record_index(
        &mut self,
        cause: &mut Cause,
        image: &ClusterImage,
        layers: &[LayerIndex],
    ) -> Result<(), Rejection> {
        if layers.len() > MAX_BLOBS {
            return Err(Rejection::invalid("layers", format!("must have at most {MAX_BLOBS} entries")));
        }
        let state = self.state();
        let earlier = state.image_index(image).map_or(&[][..], |index| &index.layers);
        let replaced = earlier.iter().flat_map(LayerIndex::blobs).collect();
        // Running sandboxes read the earlier packs, and another agent may compress differently.
        let in_use = |new: &LayerIndex| {
            let old = earlier.iter().find(|old| old.layer == new.layer);
            *old.filter(|old| state.is_intact_layer_index(&image.namespace, old)).unwrap_or(new)
        };
        let layers = layers.iter().map(in_use).collect();
        let index = ImageIndex { image: image.digest, layers, progress: IndexProgress::Ready };
        self.require_index_blobs(cause, &image.namespace, index.blobs())?;
        self.put_index(cause, image, index);
        self.release_blobs(cause, &image.namespace, &replaced);
        Ok(())
    }

    fn set_index_progress(&mut self, cause: &mut Cause, image: &ClusterImage, progress: IndexProgress) {
        let layers = self.state().image_index(image).map_or_default(|index| index.layers.clone());
        self.put_index(cause, image, ImageIndex { image: image.digest, layers, progress });
    }

    fn put_index(&mut self, cause: &mut Cause, image: &ClusterImage, index: ImageIndex) {
        // Viewers read events, and a failure may quote the image's files.
        let what = match &index.progress {
            IndexProgress::Waiting => "needs a new index".to_owned(),
            IndexProgress::Assigned(agent) => format!("is being indexed by agent {agent}"),
            IndexProgress::Ready => "is indexed".to_owned(),
            IndexProgress::Failed(_) => "cannot be indexed".to_owned(),
        };
        let change = CatalogChange::Put(Item::Index(Arc::new(index)));
        self.push_catalog(cause, &image.namespace, change, format!("image {} {what}", image.digest));
    }
}
