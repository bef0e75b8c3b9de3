//! Applies events to catalogs.

use std::sync::Arc;

use uuid::Uuid;

use crate::image::{
    BlobState, BuildFailure, BuildProgress, BuildResult, CatalogChange, CatalogEvent, Item, ItemKey,
};
use crate::state::{CatalogRecord, State};
use crate::values::ids::{Label, Timestamp};

impl State {
    pub(super) fn apply_to_catalog(
        &mut self,
        CatalogEvent { namespace, change }: &CatalogEvent,
        time: Timestamp,
    ) {
        match change {
            CatalogChange::Put(item) => {
                if let Item::Blob(blob) = item {
                    self.take_catalog_record(namespace, &ItemKey::Upload(blob.object));
                }
                self.put_catalog_record(CatalogRecord {
                    namespace: namespace.clone(),
                    time,
                    item: item.clone(),
                });
            }
            CatalogChange::Kept(keys) => {
                for key in keys {
                    self.touch(namespace, key, time, BlobState::Live);
                }
            }
            CatalogChange::Released(blobs) => {
                for digest in blobs {
                    self.touch(namespace, &ItemKey::Blob(*digest), time, BlobState::Released);
                }
            }
            CatalogChange::Removed(keys) => {
                for key in keys {
                    self.take_existing_item(namespace, key);
                }
            }
            CatalogChange::BuildFinished(id, result) => {
                self.finish_build(namespace, *id, result.clone(), time)
            }
        }
    }

    /// Fails the unfinished builds of a backup. The blobs that they have uploaded since are unknown.
    pub(super) fn fail_all_builds(&mut self, time: Timestamp) {
        let builds: Vec<_> =
            self.build_sandboxes().filter_map(|sandbox| self.build_in(&sandbox.id)).cloned().collect();
        for (namespace, build) in builds {
            let image = Err(BuildFailure::new("the cluster was restored from a backup; build again"));
            self.finish_build(&namespace, build.id, BuildResult { image, log: None, agent: None }, time);
        }
    }

    fn take_existing_item(&mut self, namespace: &Label, key: &ItemKey) -> CatalogRecord {
        let record = self.take_catalog_record(namespace, key);
        record.unwrap_or_else(|| {
            panic!("event {} refers to {key:?} of {namespace}, which does not exist", self.revision)
        })
    }

    /// Sets an item's time, and the state of a blob that is not damaged. Keeping a blob of an index does not charge it.
    fn touch(&mut self, namespace: &Label, key: &ItemKey, time: Timestamp, state: BlobState) {
        let mut record = self.take_existing_item(namespace, key);
        if let Item::Blob(blob) = &mut record.item
            && blob.state != BlobState::Damaged
            && !(blob.state == BlobState::OfIndex && state == BlobState::Live)
        {
            blob.state = state;
        }
        self.put_catalog_record(CatalogRecord { time, ..record });
    }

    fn finish_build(&mut self, namespace: &Label, id: Uuid, result: BuildResult, time: Timestamp) {
        let mut record = self.take_existing_item(namespace, &ItemKey::Build(id));
        let Item::Build(build) = &mut record.item else { unreachable!("a key has the kind of its item") };
        assert!(build.input().is_some(), "build {id} finishes twice");
        Arc::make_mut(build).progress = BuildProgress::Finished(time, result);
        // Housekeeping then terminates the sandbox, whatever its phase.
        self.change_sandbox(&build.sandbox, |sandbox| sandbox.record_mut().status.expire_time = Some(time));
        self.put_catalog_record(CatalogRecord { time, ..record });
    }
}
