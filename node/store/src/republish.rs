//! Creates a checkpoint without a local image.

use crate::checkpoint::{Checkpoint, CheckpointRef, Target};
use crate::error::Error;
use crate::formats::manifest::{Geometry, Manifest};
use crate::formats::names::ObjectId;
use crate::store::{Store, locate};

impl Store {
    /// Writes a new checkpoint with the content and size of `parent`. Without a parent, it writes a blank image of
    /// `size` bytes; see [`Checkpoint::is_blank`].
    ///
    /// The packs of another cluster are copied, one at a time, because that cluster may delete them.
    pub async fn republish(
        &self,
        target: Target,
        parent: Option<&CheckpointRef>,
        size: u64,
    ) -> Result<Checkpoint, Error> {
        let (source, mut manifest) = match parent {
            Some(parent) => (locate(parent)?.cluster, self.read_manifest(parent).await?),
            None => (target.cluster, Manifest::blank(Geometry::new(size)?)),
        };
        let id = ObjectId::new_manifest(target, manifest.packs.iter().map(|pack| pack.id));
        let mut copied = 0;
        if source != target.cluster {
            for pack in &mut manifest.packs {
                let bytes = self.backend.get_range(&pack.id.name(source), 0..pack.length.into()).await?;
                pack.id = id.new_pack();
                self.backend.put(&pack.id.name(target.cluster), bytes).await?;
                copied += u64::from(pack.length);
            }
        }
        self.write_manifest(id.name(target.cluster), manifest, copied).await
    }
}
