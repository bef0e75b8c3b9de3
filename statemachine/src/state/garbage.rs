//! Finds the items of a catalog that nothing refers to.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::ops::Bound;

use super::catalog::CatalogRecord;
use super::{Job, State};
use crate::ids::{Label, SandboxName, Timestamp};
use crate::image::{BLOB_GRACE, BUILD_RETENTION, BlobState, Build, Item, UPLOAD_LEASE};
use crate::image_name::{BlobDigest, ClusterImage};

impl State {
    /// The images of all sandboxes and templates. A disk lives only as long as its sandbox.
    pub(crate) fn images_in_use(&self) -> BTreeSet<&ClusterImage> {
        let of_templates = self.templates().map(|template| &template.spec.instance.template);
        let specs = self.sandboxes().map(|sandbox| &sandbox.spec.template).chain(of_templates);
        specs.filter_map(|spec| spec.cluster_image.as_deref()).collect()
    }

    /// The blobs that a namespace's images, builds and jobs refer to.
    pub(crate) fn referenced_blobs(&self, namespace: &Label) -> BTreeSet<BlobDigest> {
        let mut blobs: BTreeSet<_> = self.jobs_in(namespace).flat_map(Job::blobs).copied().collect();
        for record in self.catalog_from(namespace, Bound::Unbounded) {
            match &record.item {
                Item::Image(image) => blobs.extend(&image.blobs),
                Item::Build(build) => blobs.extend(build.blobs()),
                _ => {}
            }
        }
        blobs
    }

    /// The namespaces in which [`crate::CatalogAction::Collect`] has work. This scans all sandboxes and catalogs.
    pub fn namespaces_with_garbage(&self, now: Timestamp) -> impl Iterator<Item = &Label> {
        let in_use = OnceCell::new();
        self.catalog_namespaces()
            .filter(move |namespace| !self.garbage(namespace, &in_use, now, None).is_empty())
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

    /// What can be removed now. Removing it may turn more into garbage. `in_use` caches a scan that only an image without
    /// a name needs.
    pub(crate) fn garbage<'a>(
        &'a self,
        namespace: &Label,
        in_use: &OnceCell<BTreeSet<&'a ClusterImage>>,
        now: Timestamp,
        older_than: Option<i64>,
    ) -> Vec<&'a Item> {
        let records = || self.catalog_from(namespace, Bound::Unbounded);
        let ago = |usual: i64| now.plus(older_than.unwrap_or(usual).saturating_neg());
        // An unfinished build may need whatever was uploaded or kept since its start.
        let unfinished = self.builds(namespace).filter(|build| build.input().is_some());
        let unused_before = unfinished.map(|build| build.created).fold(ago(BLOB_GRACE), Timestamp::min);
        // A slow push needs the layers that it has finished, whatever a prune asks for.
        let is_pushing = records().next().is_some_and(|first| matches!(first.item, Item::Upload { .. }));
        let pushed_before = if is_pushing { unused_before.min(now.plus(-BLOB_GRACE)) } else { unused_before };
        let named = |record: &CatalogRecord| match &record.item {
            Item::Tag(_, digest) | Item::SharedTag(_, digest) => Some(*digest),
            Item::Build(build) if record.time >= ago(BLOB_GRACE) => self.template_image(namespace, build),
            _ => None,
        };
        let (images, blobs): (BTreeSet<_>, _) =
            (records().filter_map(named).collect(), self.referenced_blobs(namespace));
        let is_garbage = |record: &&CatalogRecord| match &record.item {
            Item::Upload { .. } => record.time.plus(UPLOAD_LEASE) < now,
            Item::Blob(blob) => {
                let before = if blob.state == BlobState::Live { pushed_before } else { unused_before };
                record.time < before && !blobs.contains(&blob.digest)
            }
            Item::Alias(..) => record.time < unused_before,
            Item::Image(image) => {
                !images.contains(&image.digest)
                    && !in_use
                        .get_or_init(|| self.images_in_use())
                        .contains(&ClusterImage { namespace: namespace.clone(), digest: image.digest })
            }
            Item::Build(build) => build.result().is_some() && record.time < ago(BUILD_RETENTION),
            Item::Tag(..) | Item::SharedTag(..) => false,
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
