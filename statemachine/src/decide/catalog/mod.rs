//! Naming and sharing images, and collecting garbage.

mod blobs;
mod builds;
mod indexes;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::command::{CatalogAction, CatalogCommand};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::image::{BuildFailure, CatalogChange, ImageContent, Item, ItemKey, MAX_BLOBS, MAX_CATALOG_BYTES};
use crate::image_name::{BlobDigest, ClusterImage, ImageName};
use crate::rejection::Rejection;
use crate::state::TableBytes;
use crate::values::ids::Label;

/// One collection stops after about this many items and released blobs, so that it fits into an entry.
const COLLECTED_AT_ONCE: usize = 1_000;

/// Where a collection searches for garbage.
enum GarbageScope {
    /// The images that have just lost a name.
    Images(BTreeSet<BlobDigest>),
    /// The whole catalog of the namespace.
    All { older_than: Option<i64> },
}

impl Draft {
    pub(super) fn decide_catalog(
        &mut self,
        cause: &mut Cause,
        CatalogCommand { namespace, action }: &CatalogCommand,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let TableBytes { total: before, own } = self.state().catalog_memory(namespace);
        self.attempt(|draft| {
            draft.change_catalog(cause, namespace, action, context)?;
            let after = draft.state().catalog_memory(namespace).total;
            if action.is_new_work() && after > before {
                let what = "bytes of records of blobs, images and builds";
                if after > MAX_CATALOG_BYTES {
                    return Err(Rejection::FailedPrecondition(format!(
                        "the limit of {MAX_CATALOG_BYTES} {what} is reached; delete images, and run `sandkeeper image prune`"
                    )));
                }
                draft.check_share(what, after, MAX_CATALOG_BYTES, |_| own)?;
            }
            Ok(Outcome::Done)
        })
    }

    /// May fail after it has added events.
    fn change_catalog(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        action: &CatalogAction,
        context: &mut dyn DecisionContext,
    ) -> Result<(), Rejection> {
        match action {
            CatalogAction::Blob(action) => self.decide_blob(cause, namespace, action)?,
            CatalogAction::Tag(name, content) => {
                let replaced = self.put_image(cause, namespace, content, std::slice::from_ref(name))?;
                self.collect(cause, namespace, GarbageScope::Images(replaced));
            }
            CatalogAction::Untag(name) => {
                let digest = self.own_image(namespace, name)?;
                let change = CatalogChange::Removed(vec![ItemKey::Tag(name.clone())]);
                self.push_catalog(cause, namespace, change, format!("image {name}"));
                self.collect(cause, namespace, GarbageScope::Images([digest].into()));
            }
            CatalogAction::Share(name) => {
                let digest = self.own_image(namespace, name)?;
                // A shared name belongs to one namespace at a time.
                self.unshare(cause, name);
                let change = CatalogChange::Put(Item::SharedTag(name.clone(), digest));
                self.push_catalog(cause, namespace, change, format!("shared image {name}: {digest}"));
            }
            CatalogAction::Unshare(name) => {
                let missing = || Rejection::ImageNotFound(format!("{name} among the shared images"));
                let (owner, digest) = self.unshare(cause, name).ok_or_else(missing)?;
                self.collect(cause, &owner, GarbageScope::Images([digest].into()));
            }
            CatalogAction::Collect { older_than } => {
                self.collect(cause, namespace, GarbageScope::All { older_than: *older_than })
            }
            CatalogAction::Index(digest, action) => {
                self.decide_index(cause, &ClusterImage::new(namespace, *digest), action)?;
            }
            CatalogAction::StartBuild(new) => self.start_build(cause, namespace, new, context)?,
            CatalogAction::CancelBuild { id, log } => {
                self.finish_build(
                    cause,
                    namespace,
                    *id,
                    Err(BuildFailure::new("the build was cancelled")),
                    *log,
                )?;
            }
            CatalogAction::FinishBuild { id, image, log } => {
                self.finish_build(cause, namespace, *id, image.clone(), *log)?
            }
        }
        Ok(())
    }

    fn own_image(&self, namespace: &Label, name: &ImageName) -> Result<BlobDigest, Rejection> {
        let found = self.state().image_at(namespace, &ItemKey::Tag(name.clone()));
        found
            .map(|image| image.content.digest)
            .ok_or_else(|| Rejection::ImageNotFound(format!("{name} in namespace {namespace}")))
    }

    /// Returns the namespace that had shared the name, and the image.
    fn unshare(&mut self, cause: &mut Cause, name: &ImageName) -> Option<(Label, BlobDigest)> {
        let image = self.state().shared_image(name)?;
        let owner = image.namespace.clone();
        let digest = image.content.digest;
        let change = CatalogChange::Removed(vec![ItemKey::SharedTag(name.clone())]);
        self.push_catalog(cause, &owner, change, format!("shared image {name}"));
        Some((owner, digest))
    }

    /// Records an image with its names. Returns the images that had these names.
    pub(super) fn put_image(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        content: &ImageContent,
        names: &[ImageName],
    ) -> Result<BTreeSet<BlobDigest>, Rejection> {
        let digest = content.digest;
        // An index may gain platforms, but must never lose one that a sandbox runs.
        let known =
            self.state().image_at(namespace, &ItemKey::Image(digest)).map(|image| &image.content.blobs);
        let blobs: BTreeSet<_> = content.blobs.iter().chain(known.into_iter().flatten()).copied().collect();
        let has_grown = known.is_none_or(|known| known.len() < blobs.len());
        if has_grown {
            if blobs.len() > MAX_BLOBS {
                return Err(Rejection::invalid(
                    "digest",
                    format!("an image may have at most {MAX_BLOBS} blobs"),
                ));
            }
            self.require_blobs(cause, namespace, blobs.iter().copied())?;
            if let Some(base) = &content.base
                && self.state().image_at(&base.namespace, &ItemKey::Image(base.digest)).is_none()
            {
                return Err(Rejection::ImageNotFound(base.digest.to_string()));
            }
            let content = ImageContent { blobs: Vec::from_iter(blobs), ..content.clone() };
            self.push_catalog(
                cause,
                namespace,
                CatalogChange::Put(Item::Image(Arc::new(content))),
                format!("image {digest}"),
            );
        }
        self.renew_index(cause, &ClusterImage::new(namespace, digest), has_grown);
        let mut replaced = BTreeSet::new();
        for name in names {
            if let Ok(old) = self.own_image(namespace, name) {
                replaced.insert(old);
            }
            let change = CatalogChange::Put(Item::Tag(name.clone(), digest));
            self.push_catalog(cause, namespace, change, format!("image {name}: {digest}"));
        }
        Ok(replaced)
    }

    /// Removes an image unless something still uses it.
    pub(super) fn collect_image(&mut self, cause: &mut Cause, image: &ClusterImage) {
        self.collect(cause, &image.namespace, GarbageScope::Images([image.digest].into()));
    }

    fn collect(&mut self, cause: &mut Cause, namespace: &Label, scope: GarbageScope) {
        let state = self.state();
        let mut builds = Vec::new();
        let mut others = Vec::new();
        let mut blobs = BTreeSet::<BlobDigest>::new();
        let garbage = match scope {
            GarbageScope::Images(images) => state.unused_images(namespace, &images, self.next_time()),
            GarbageScope::All { older_than } => state.garbage(namespace, self.next_time(), older_than),
        };
        for item in garbage {
            match item {
                _ if builds.len() + others.len() + blobs.len() >= COLLECTED_AT_ONCE => break,
                Item::Image(image) => {
                    blobs.extend(&image.blobs);
                    if let Some(index) = state.image_index(&ClusterImage::new(namespace, image.digest)) {
                        blobs.extend(index.blobs());
                        others.push(ItemKey::Index(image.digest));
                    }
                }
                Item::Build(build) => blobs.extend(build.blobs()),
                _ => {}
            }
            let keys = if matches!(item, Item::Build(_)) { &mut builds } else { &mut others };
            keys.push(item.key());
        }
        for (keys, what) in [(builds, "finished builds"), (others, "unused images, blobs and uploads")] {
            if !keys.is_empty() {
                let reason = format!("{what} removed: {}", keys.len());
                self.push_catalog(cause, namespace, CatalogChange::Removed(keys), reason);
            }
        }
        self.release_blobs(cause, namespace, &blobs);
    }
}
