//! Finds the items of a catalog that nothing refers to.

use std::collections::BTreeSet;
use std::ops::Bound;

use uuid::Uuid;

use super::CatalogRecord;
use crate::image::{BLOB_GRACE, BUILD_RETENTION, BlobState, Build, Item, ItemKey, UPLOAD_LEASE};
use crate::image_name::{BlobDigest, ClusterImage};
use crate::state::State;
use crate::state::collections::counts::Counts;
use crate::values::ids::{Label, SandboxName, Timestamp};

/// How often each image and blob is referred to. Sandboxes are counted apart, because a bare state has no index of them.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(in crate::state) struct Uses {
    /// By tags, templates and other images.
    pub(in crate::state) images: Counts<ClusterImage>,
    /// By images, indexes, builds and jobs.
    blobs: Counts<(Label, BlobDigest)>,
}

impl Uses {
    pub(in crate::state) fn count_blobs(
        &mut self,
        namespace: &Label,
        blobs: impl Iterator<Item = BlobDigest>,
        change: i64,
    ) {
        for digest in blobs {
            self.blobs.add(&(namespace.clone(), digest), change);
        }
    }

    pub(in crate::state) fn count_record(
        &mut self,
        CatalogRecord { namespace, item, .. }: &CatalogRecord,
        change: i64,
    ) {
        match item {
            Item::Image(image) => {
                self.count_blobs(namespace, image.blobs.iter().copied(), change);
                image.base.iter().for_each(|base| self.images.add(base, change));
            }
            Item::Build(build) => self.count_blobs(namespace, build.blobs(), change),
            Item::Index(index) => self.count_blobs(namespace, index.blobs(), change),
            Item::Tag(_, digest) | Item::SharedTag(_, digest) => {
                self.images.add(&ClusterImage { namespace: namespace.clone(), digest: *digest }, change);
            }
            Item::Upload { .. } | Item::Blob(_) | Item::Alias(..) => {}
        }
    }
}

impl State {
    /// Whether a tag, a template or a sandbox refers to an image. A disk lives only as long as its sandbox.
    fn uses_image(&self, namespace: &Label, digest: BlobDigest) -> bool {
        let image = ClusterImage { namespace: namespace.clone(), digest };
        self.uses.images.get(&image) > 0 || self.sandbox_images.get(&image) > 0
    }

    /// Whether an image, a build or a job refers to a blob.
    pub(crate) fn uses_blob(&self, namespace: &Label, digest: BlobDigest) -> bool {
        self.uses.blobs.get(&(namespace.clone(), digest)) > 0
    }

    /// The namespaces in which [`crate::CatalogAction::Collect`] has work. This scans all catalogs.
    pub fn namespaces_with_garbage(&self, now: Timestamp) -> impl Iterator<Item = &Label> {
        self.catalog_namespaces().filter(move |namespace| !self.garbage(namespace, now, None).is_empty())
    }

    /// The number of a namespace's items, and the size of all its blobs.
    pub fn catalog_size(&self, namespace: &Label) -> (usize, u64) {
        self.catalog_from(namespace, Bound::Unbounded).fold((0, 0), |(count, bytes), record| {
            match record.item {
                Item::Blob(blob) => (count + 1, bytes + blob.size_bytes),
                _ => (count + 1, bytes),
            }
        })
    }

    /// Those of these images that can be removed now.
    pub(crate) fn unused_images(
        &self,
        namespace: &Label,
        images: &BTreeSet<BlobDigest>,
        now: Timestamp,
    ) -> Vec<&Item> {
        let is_recent =
            |digest| self.built_since(namespace, now.plus(-BLOB_GRACE)).any(|built| built == digest);
        let unused =
            images.iter().filter(|digest| !self.uses_image(namespace, **digest) && !is_recent(**digest));
        unused
            .filter_map(|digest| Some(&self.catalog_record(namespace, &ItemKey::Image(*digest))?.item))
            .collect()
    }

    /// The images that recent builds keep. See [`Self::template_image`].
    fn built_since(&self, namespace: &Label, since: Timestamp) -> impl Iterator<Item = BlobDigest> {
        let builds = self.catalog_from(namespace, Bound::Included(ItemKey::Build(Uuid::nil())));
        builds.take_while(|record| matches!(record.item, Item::Build(_))).filter_map(move |record| {
            match &record.item {
                Item::Build(build) if record.time >= since => self.template_image(namespace, build),
                _ => None,
            }
        })
    }

    /// The catalog items that can be removed now. Removing them may turn more items into garbage.
    pub(crate) fn garbage(&self, namespace: &Label, now: Timestamp, older_than: Option<i64>) -> Vec<&Item> {
        let records = || self.catalog_from(namespace, Bound::Unbounded);
        let ago = |usual: i64| now.plus(older_than.unwrap_or(usual).saturating_neg());
        // An unfinished build may need whatever was uploaded or kept since its start.
        let unfinished = self.builds(namespace).filter(|build| build.input().is_some());
        let unused_before = unfinished.map(|build| build.created).fold(ago(BLOB_GRACE), Timestamp::min);
        // A slow push needs the layers that it has finished, whatever a prune asks for.
        let is_pushing = records().next().is_some_and(|first| matches!(first.item, Item::Upload { .. }));
        let pushed_before = if is_pushing { unused_before.min(now.plus(-BLOB_GRACE)) } else { unused_before };
        let built: BTreeSet<_> = self.built_since(namespace, ago(BLOB_GRACE)).collect();
        let is_garbage = |record: &&CatalogRecord| match &record.item {
            Item::Upload { .. } => record.time.plus(UPLOAD_LEASE) < now,
            Item::Blob(blob) => {
                let is_pushed = matches!(blob.state, BlobState::Live | BlobState::OfIndex);
                let before = if is_pushed { pushed_before } else { unused_before };
                record.time < before && !self.uses_blob(namespace, blob.digest)
            }
            Item::Alias(..) => record.time < unused_before,
            Item::Image(image) => !built.contains(&image.digest) && !self.uses_image(namespace, image.digest),
            Item::Build(build) => build.result().is_some() && record.time < ago(BUILD_RETENTION),
            // An index is removed with its image.
            Item::Tag(..) | Item::SharedTag(..) | Item::Index(_) => false,
        };
        records().filter(is_garbage).map(|record| &record.item).collect()
    }

    /// The image of a build whose template still exists. Its caller may yet create a sandbox from it, even if a parallel
    /// build has replaced it.
    fn template_image(&self, namespace: &Label, build: &Build) -> Option<BlobDigest> {
        let exists = |name: &Label| {
            self.template(&SandboxName { namespace: namespace.clone(), name: name.clone() }).is_some()
        };
        build.result()?.image.as_ref().ok().copied().filter(|_| build.templates.iter().any(exists))
    }
}
