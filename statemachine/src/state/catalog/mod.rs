//! The catalogs of blobs, cluster images and builds.

pub(super) mod garbage;
mod indexes;

use std::cmp::Reverse;
use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::collections::merge::merged;
use super::{Sandbox, State, TableBytes};
use crate::encoding::digest_of;
use crate::fleet::agent_spec::AgentSpec;
use crate::image::{BlobState, Build, ImageContent, Item, ItemKey, StoredBlob};
use crate::image_name::{BlobDigest, ClusterImage, ImageName};
use crate::spec::shared_spec::SharedSpec;
use crate::values::ids::{Digest, Label, SandboxId, Timestamp};

/// The longest chain of images with their bases. A commit copies the blobs of those beyond it.
pub const MAX_BASES: usize = 16;

/// An item in its catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CatalogRecord {
    pub namespace: Label,
    /// When it was last changed or used.
    pub time: Timestamp,
    pub item: Item,
}

impl CatalogRecord {
    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("catalog", self))
    }
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
struct Catalog {
    records: OrdMap<ItemKey, CatalogRecord>,
    builds_by_age: OrdSet<(Timestamp, Uuid)>,
    charged_bytes: u64,
    released_bytes: u64,
    memory_bytes: u64,
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct Catalogs {
    namespaces: OrdMap<Label, Catalog>,
    /// The namespace of each shared tag.
    shared: OrdMap<ImageName, Label>,
    /// The unfinished builds, by their sandboxes.
    unfinished: OrdMap<SandboxId, (Label, Arc<Build>)>,
    unindexed: indexes::Unindexed,
    memory_bytes: u64,
}

/// An image, as a name or a digest leads to it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FoundImage<'a> {
    /// The namespace that has its blobs.
    pub namespace: &'a Label,
    /// None if it was found by its digest.
    pub name: Option<&'a ImageName>,
    /// Its content.
    pub content: &'a Arc<ImageContent>,
    /// When it got the name.
    pub time: Timestamp,
    /// Whether all namespaces can use the name.
    pub is_shared: bool,
}

impl State {
    pub(crate) fn catalog_record(&self, namespace: &Label, key: &ItemKey) -> Option<&CatalogRecord> {
        self.catalogs.namespaces.get(namespace)?.records.get(key)
    }

    /// The records of a namespace from a key onward. Those of one kind are adjacent.
    pub(crate) fn catalog_from<'a>(
        &'a self,
        namespace: &Label,
        start: Bound<ItemKey>,
    ) -> impl Iterator<Item = &'a CatalogRecord> + use<'a> {
        let catalog = self.catalogs.namespaces.get(namespace);
        let records = catalog.map(|catalog| catalog.records.range((start, Bound::Unbounded)));
        records.into_iter().flatten().map(|(_, record)| record)
    }

    pub(crate) fn catalog_records(&self) -> impl Iterator<Item = &CatalogRecord> {
        self.catalogs.namespaces.values().flat_map(|catalog| catalog.records.values())
    }

    /// The namespaces that have blobs, images or builds, in order.
    pub fn catalog_namespaces(&self) -> impl Iterator<Item = &Label> {
        self.catalogs.namespaces.keys()
    }

    /// A blob of a namespace.
    pub fn blob(&self, namespace: &Label, digest: BlobDigest) -> Option<StoredBlob> {
        let record = self.catalog_record(namespace, &ItemKey::Blob(digest))?;
        if let Item::Blob(blob) = record.item { Some(blob) } else { None }
    }

    /// The blob with this digest or alias, unless it needs to be uploaded again.
    pub fn intact_blob(&self, namespace: &Label, name: &str) -> Option<StoredBlob> {
        let aliased = || match self.catalog_record(namespace, &ItemKey::Alias(name.into()))?.item {
            Item::Alias(_, digest) => Some(digest),
            _ => None,
        };
        self.blob(namespace, name.parse().ok().or_else(aliased)?)
            .filter(|blob| blob.state != BlobState::Damaged)
    }

    /// A blob of this namespace or of a shared image, with the namespace that has it.
    pub fn readable_blob<'a>(
        &'a self,
        namespace: &'a Label,
        digest: BlobDigest,
    ) -> Option<(&'a Label, StoredBlob)> {
        // The base of a commit stays readable after it is no longer shared.
        let records = self.catalog_from(namespace, Bound::Included(ItemKey::Image(BlobDigest::default())));
        let own = records.take_while(|record| matches!(record.item, Item::Image(_)));
        let images = self.shared_images().chain(own.filter_map(|record| self.image_of(record)));
        let others = images.filter_map(|image| self.owner_of_blob(image, digest));
        std::iter::once(namespace).chain(others).find_map(|owner| Some((owner, self.blob(owner, digest)?)))
    }

    /// An image, its [base](ImageContent::base), the base of that, and so on.
    pub fn with_bases<'a>(&'a self, image: FoundImage<'a>) -> impl Iterator<Item = FoundImage<'a>> {
        let base_of = |image: &FoundImage<'a>| self.cluster_image(image.content.base.as_deref()?);
        std::iter::successors(Some(image), base_of).take(MAX_BASES)
    }

    /// The content of an image.
    pub fn cluster_image(&self, image: &ClusterImage) -> Option<FoundImage<'_>> {
        self.image_at(&image.namespace, &ItemKey::Image(image.digest))
    }

    /// The namespace that has a blob of this image.
    fn owner_of_blob<'a>(&'a self, image: FoundImage<'a>, digest: BlobDigest) -> Option<&'a Label> {
        let has_blob = |image: &FoundImage<'_>| image.content.blobs.binary_search(&digest).is_ok();
        self.with_bases(image).find(has_blob).map(|image| image.namespace)
    }

    /// Whether an agent's work needs a blob: it belongs to an image that is shared, that the agent runs, indexes or may
    /// fetch ahead for a template, to one of its jobs, or to a namespace in which the agent builds.
    pub fn agent_needs_blob(&self, agent: &AgentSpec, namespace: &Label, digest: BlobDigest) -> bool {
        let has_blob = |image: FoundImage<'_>| self.owner_of_blob(image, digest).is_some();
        let runs_blob = |spec: &SharedSpec| {
            let images = spec.cluster_images().filter(|image| image.namespace == *namespace);
            images.filter_map(|image| self.image_at(namespace, &ItemKey::Image(image.digest))).any(has_blob)
        };
        let builds_there = |id: &SandboxId| self.build_in(id).is_some_and(|(own, _)| own == namespace);
        let reads_blob = |id: &SandboxId| {
            let input =
                self.job(id).filter(|job| job.name.namespace == *namespace).and_then(|job| job.input());
            input.is_some_and(|input| input.blobs().binary_search(&digest).is_ok())
        };
        let mut templates = self.templates().map(|template| &template.spec.instance.template);
        let indexed =
            self.indexing().filter(|(image, by)| image.namespace == *namespace && **by == agent.agent_id);
        let indexes_blob = indexed.filter_map(|(image, _)| self.cluster_image(image)).any(has_blob);
        self.held_by(&agent.agent_id).any(|(sandbox, _)| {
            runs_blob(&sandbox.spec.template) || builds_there(&sandbox.id) || reads_blob(&sandbox.id)
        }) || indexes_blob
            || self.shared_images().any(has_blob)
            || self.layers_on(&agent.agent_id).any(|sandbox| runs_blob(&sandbox.spec.template))
            || templates.any(|spec| runs_blob(spec) && agent.could_run(&spec.shape()))
    }

    /// All blobs, with their namespaces.
    pub fn blobs(&self) -> impl Iterator<Item = (&Label, StoredBlob)> {
        self.catalog_records().filter_map(|record| match record.item {
            Item::Blob(blob) => Some((&record.namespace, blob)),
            _ => None,
        })
    }

    /// The objects of all open uploads of blobs.
    pub fn blob_uploads(&self) -> impl Iterator<Item = Uuid> {
        self.catalog_namespaces().flat_map(|namespace| self.blob_uploads_in(namespace))
    }

    /// The objects of a namespace's open uploads.
    pub fn blob_uploads_in<'a>(&'a self, namespace: &Label) -> impl Iterator<Item = Uuid> + use<'a> {
        self.catalog_from(namespace, Bound::Unbounded).map_while(|record| match record.item {
            Item::Upload { object, .. } => Some(object),
            _ => None,
        })
    }

    /// The image that a tag or image record leads to.
    fn image_of<'a>(&'a self, record: &'a CatalogRecord) -> Option<FoundImage<'a>> {
        let CatalogRecord { namespace, time, item } = record;
        let (name, content) = match item {
            Item::Image(content) => (None, content),
            Item::Tag(name, digest) | Item::SharedTag(name, digest) => {
                (Some(name), self.image_at(namespace, &ItemKey::Image(*digest))?.content)
            }
            _ => return None,
        };
        Some(FoundImage {
            namespace,
            name,
            content,
            time: *time,
            is_shared: matches!(item, Item::SharedTag(..)),
        })
    }

    pub(crate) fn image_at(&self, namespace: &Label, key: &ItemKey) -> Option<FoundImage<'_>> {
        self.image_of(self.catalog_record(namespace, key)?)
    }

    pub(crate) fn shared_image(&self, name: &ImageName) -> Option<FoundImage<'_>> {
        self.image_at(self.catalogs.shared.get(name)?, &ItemKey::SharedTag(name.clone()))
    }

    /// The shared images, by name.
    pub fn shared_images(&self) -> impl Iterator<Item = FoundImage<'_>> {
        self.catalogs.shared.keys().filter_map(|name| self.shared_image(name))
    }

    /// A namespace's own images whose names follow `after`.
    pub fn images_after<'a>(
        &'a self,
        namespace: &Label,
        after: ImageName,
    ) -> impl Iterator<Item = FoundImage<'a>> + use<'a> {
        let records = self.catalog_from(namespace, Bound::Excluded(ItemKey::Tag(after)));
        records
            .take_while(|record| matches!(record.item, Item::Tag(..)))
            .filter_map(|record| self.image_of(record))
    }

    /// The cluster image that `NAME[:TAG]` or `NAME@DIGEST` means in a namespace.
    pub fn find_image(&self, namespace: &Label, reference: &str) -> Option<FoundImage<'_>> {
        if reference.is_empty() || self.catalogs.namespaces.is_empty() {
            return None;
        }
        if let Some((_, digest)) = reference.split_once('@') {
            let digest: BlobDigest = digest.parse().ok()?;
            let shared = || self.shared_images().find(|image| image.content.digest == digest);
            let found = self.image_at(namespace, &ItemKey::Image(digest)).or_else(shared)?;
            return Some(FoundImage { name: None, ..found });
        }
        let name: ImageName = reference.parse().ok()?;
        self.image_at(namespace, &ItemKey::Tag(name.clone())).or_else(|| self.shared_image(&name))
    }

    /// The result of [`Self::find_image`], as the namespace and digest that a spec records.
    pub(crate) fn resolve_image(&self, namespace: &Label, reference: &str) -> Option<Box<ClusterImage>> {
        let found = self.find_image(namespace, reference)?;
        Some(Box::new(ClusterImage { namespace: found.namespace.clone(), digest: found.content.digest }))
    }

    /// A build of a namespace.
    pub fn build(&self, namespace: &Label, id: Uuid) -> Option<&Arc<Build>> {
        let record = self.catalog_record(namespace, &ItemKey::Build(id))?;
        if let Item::Build(build) = &record.item { Some(build) } else { None }
    }

    /// The builds of a namespace, by id.
    pub fn builds<'a>(&'a self, namespace: &Label) -> impl Iterator<Item = &'a Arc<Build>> + use<'a> {
        let records = self.catalog_from(namespace, Bound::Included(ItemKey::Build(Uuid::nil())));
        records.map_while(|record| if let Item::Build(build) = &record.item { Some(build) } else { None })
    }

    /// The builds of some namespaces that were started before a time, the newest first.
    pub fn builds_before<'a>(
        &'a self,
        namespaces: impl Iterator<Item = &'a Label>,
        time: Timestamp,
    ) -> impl Iterator<Item = (&'a Label, &'a Arc<Build>)> {
        let streams = namespaces.filter_map(move |namespace| {
            let earlier = self.catalogs.namespaces.get(namespace)?.builds_by_age.range(..(time, Uuid::nil()));
            Some(earlier.rev().map(move |age| Reverse((age, namespace))))
        });
        merged(streams).filter_map(|Reverse(((_, id), namespace))| {
            match &self.catalog_record(namespace, &ItemKey::Build(*id))?.item {
                Item::Build(build) => Some((namespace, build)),
                _ => None,
            }
        })
    }

    /// The unfinished build of a sandbox, with its namespace.
    pub fn build_in(&self, sandbox: &SandboxId) -> Option<&(Label, Arc<Build>)> {
        self.catalogs.unfinished.get(sandbox)
    }

    /// The sandboxes of the unfinished builds.
    pub fn build_sandboxes(&self) -> impl Iterator<Item = &Sandbox> {
        self.catalogs.unfinished.keys().filter_map(|id| self.sandbox(id))
    }

    /// What a namespace's blobs and uploads count towards its quota.
    pub(super) fn blob_bytes(&self, namespace: &Label) -> u64 {
        self.catalogs.namespaces.get(namespace).map_or(0, |catalog| catalog.charged_bytes)
    }

    /// The size of a namespace's released blobs.
    pub(crate) fn released_bytes(&self, namespace: &Label) -> u64 {
        self.catalogs.namespaces.get(namespace).map_or(0, |catalog| catalog.released_bytes)
    }

    /// The memory of all catalogs, and that of one.
    pub(crate) fn catalog_memory(&self, namespace: &Label) -> TableBytes {
        let own = self.catalogs.namespaces.get(namespace).map_or(0, |catalog| catalog.memory_bytes);
        TableBytes { total: self.catalogs.memory_bytes, own }
    }

    /// Inserts a record, and returns the one that it replaces.
    pub(crate) fn put_catalog_record(&mut self, record: CatalogRecord) -> Option<CatalogRecord> {
        let namespace = record.namespace.clone();
        let key = record.item.key();
        let memory = record.item.memory_bytes();
        let old = self.take_catalog_record(&namespace, &key);
        self.sum.add(|| record.digest());
        self.uses.count_record(&record, 1);
        self.meter_storage(&namespace, None, record.item.charged_bytes());
        let catalogs = &mut self.catalogs;
        match &record.item {
            Item::SharedTag(name, _) => {
                catalogs.shared.insert(name.clone(), namespace.clone());
            }
            Item::Build(build) if build.input().is_some() => {
                catalogs.unfinished.insert(build.sandbox.clone(), (namespace.clone(), Arc::clone(build)));
            }
            _ => {}
        }
        catalogs.memory_bytes += memory;
        let catalog = catalogs.namespaces.entry(namespace.clone()).or_default();
        catalog.memory_bytes += memory;
        // A damaged snapshot may have any sizes, so these sums wrap.
        catalog.charged_bytes = catalog.charged_bytes.wrapping_add(record.item.charged_bytes());
        catalog.released_bytes = catalog.released_bytes.wrapping_add(record.item.released_bytes());
        if let Item::Build(build) = &record.item {
            catalog.builds_by_age.insert((build.created, build.id));
        }
        catalog.records.insert(key.clone(), record);
        self.track_index(&namespace, &key);
        old
    }

    /// Removes a record and returns it.
    pub(crate) fn take_catalog_record(&mut self, namespace: &Label, key: &ItemKey) -> Option<CatalogRecord> {
        let catalogs = &mut self.catalogs;
        let catalog = catalogs.namespaces.get_mut(namespace)?;
        let record = catalog.records.remove(key)?;
        let memory = record.item.memory_bytes();
        catalog.charged_bytes = catalog.charged_bytes.wrapping_sub(record.item.charged_bytes());
        catalog.released_bytes = catalog.released_bytes.wrapping_sub(record.item.released_bytes());
        catalog.memory_bytes -= memory;
        catalogs.memory_bytes -= memory;
        if let Item::Build(build) = &record.item {
            catalog.builds_by_age.remove(&(build.created, build.id));
        }
        if catalog.records.is_empty() {
            catalogs.namespaces.remove(namespace);
        }
        match &record.item {
            Item::SharedTag(name, _) => {
                catalogs.shared.remove(name);
            }
            Item::Build(build) => {
                catalogs.unfinished.remove(&build.sandbox);
            }
            _ => {}
        }
        self.track_index(namespace, key);
        self.sum.remove(|| record.digest());
        self.uses.count_record(&record, -1);
        self.meter_storage(namespace, None, record.item.charged_bytes().wrapping_neg());
        Some(record)
    }
}
