//! Checks that a copy of a store has every object of some checkpoints.

use std::collections::BTreeMap;
use std::pin::pin;

use futures::{StreamExt, TryStreamExt, stream};

use crate::checkpoint::CheckpointRef;
use crate::error::Error;
use crate::names::{ObjectId, volumes_prefix};
use crate::store::{Store, locate};

/// The most manifests that a check holds in memory.
const CONCURRENT_MANIFESTS: usize = 4;

impl Store {
    /// Verifies the manifest of each checkpoint, and that each of its packs exists and has the right size. The packs
    /// are not read.
    ///
    /// A check holds about 150 bytes for each object of one cluster, and 4 manifests.
    pub async fn require_complete(&self, checkpoints: Vec<CheckpointRef>) -> Result<(), Error> {
        let mut by_cluster = BTreeMap::<_, Vec<_>>::new();
        for checkpoint in checkpoints {
            by_cluster.entry(locate(&checkpoint)?.0).or_default().push(checkpoint);
        }
        for (cluster, checkpoints) in by_cluster {
            let mut sizes = BTreeMap::new();
            let add = |name: &str, size| sizes.extend(ObjectId::parse(name).map(|(_, id)| (id, size)));
            self.backend.list(&volumes_prefix(cluster), add).await?;
            let read = |checkpoint: CheckpointRef| async move { self.read_manifest(&checkpoint).await };
            let mut manifests =
                pin!(stream::iter(checkpoints).map(read).buffer_unordered(CONCURRENT_MANIFESTS));
            while let Some(manifest) = manifests.try_next().await? {
                for pack in manifest.packs {
                    let (object, length) = (pack.id.name(cluster), u64::from(pack.length));
                    let Some(&size) = sizes.get(&pack.id) else { return Err(Error::Missing { object }) };
                    if size != length {
                        return Err(Error::damaged(
                            &object,
                            format!("it has {size} bytes instead of {length}"),
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}
