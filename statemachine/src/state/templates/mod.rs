//! The table of named templates.

pub(super) mod warm;

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use sandkeeper_vocabulary::nanos::SECOND;
use serde::{Deserialize, Serialize};

use super::State;
use super::collections::counts::Counts;
use crate::encoding::{digest_of, tags};
use crate::spec::named_template::{Backoff, Blocked, TemplateName, TemplateSpec, WarmRange};
use crate::spec::shared_spec::TemplateOrigin;
use crate::values::ids::{Digest, Label, Revision, SandboxName, Timestamp};

/// The length of the windows in which claims are counted, in nanoseconds.
const DEMAND_WINDOW: i64 = 30 * SECOND;

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct TemplateTable {
    records: OrdMap<TemplateName, Arc<NamedTemplate>>,
    /// Those that may have a warm pool.
    pub(super) pooled: OrdSet<TemplateName>,
    /// Those of containers that save their memory. They need a golden instance even without a pool.
    pub(super) saving: OrdSet<TemplateName>,
    pub(super) counts: Counts<Label>,
    bytes: Counts<Label>,
    /// The number of those with a cluster image, and the sum of their revisions.
    with_images: (u64, u64),
}

/// A sandbox specification with a name and a pool of warm instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamedTemplate {
    /// Its name.
    pub name: TemplateName,
    /// When it was created.
    pub created: Timestamp,
    /// The revision of its last create or update.
    pub revision: Revision,
    /// The revision at which its earlier instances became outdated. Those can be claimed only during a rollout.
    pub version: Revision,
    /// Its specification.
    pub spec: Arc<TemplateSpec>,
    /// The size of its pool.
    pub warm: WarmRange,
    /// Set if the users of all namespaces may use it.
    #[serde(with = "tags::Shared")]
    pub shared: Option<()>,
    /// The creates that claimed an instance.
    pub hits: u64,
    /// The creates that started cold.
    pub misses: u64,
    pub(crate) backoff: Option<Backoff>,
    pub(crate) blocked: Option<Blocked>,
    pub(crate) demand: Demand,
}

/// Counts the creates that wanted a warm instance, in the current window and in the one before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Demand {
    window: i64,
    current: u32,
    previous: u32,
}

impl Demand {
    fn at(self, now: Timestamp) -> Self {
        let window = now.0 / DEMAND_WINDOW;
        match window.saturating_sub(self.window) {
            ..=0 => self,
            1 => Self { window, current: 0, previous: self.current },
            _ => Self { window, current: 0, previous: 0 },
        }
    }

    pub(crate) fn count(&mut self, now: Timestamp) {
        *self = self.at(now);
        self.current = self.current.saturating_add(1);
    }
}

impl NamedTemplate {
    /// How many warm instances it should have: enough for the claims of one window.
    pub(crate) fn target(&self, now: Timestamp) -> u32 {
        let Demand { current, previous, .. } = self.demand.at(now);
        current.max(previous).min(self.warm.max).max(self.warm.min)
    }

    /// When the target may drop next.
    pub(super) fn next_decay(&self, now: Timestamp) -> Option<Timestamp> {
        (self.target(now) > self.warm.min).then(|| now.plus(DEMAND_WINDOW - now.0 % DEMAND_WINDOW))
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("template", self))
    }
}

impl State {
    /// Whether the template from which this sandbox was created keeps warm instances.
    pub fn origin_has_pool(&self, origin: &TemplateOrigin, sandbox: &SandboxName) -> bool {
        self.templates.pooled.contains(&origin.template_name(sandbox))
    }

    /// A template by its name.
    pub fn template(&self, name: &TemplateName) -> Option<&NamedTemplate> {
        self.templates.records.get(name).map(Arc::as_ref)
    }

    /// All templates, by name.
    pub fn templates(&self) -> impl ExactSizeIterator<Item = &NamedTemplate> {
        self.templates.records.values().map(Arc::as_ref)
    }

    /// The templates from a name onward.
    pub fn templates_from(&self, start: Bound<TemplateName>) -> impl Iterator<Item = &NamedTemplate> {
        self.templates.records.range((start, Bound::Unbounded)).map(|(_, template)| template.as_ref())
    }

    /// A value that changes whenever a template with a cluster image is created, updated or deleted.
    pub fn template_images_stamp(&self) -> (u64, u64) {
        self.templates.with_images
    }

    pub(crate) fn template_count_in(&self, namespace: &Label) -> usize {
        self.templates.counts.get(namespace) as usize
    }

    /// The bytes of the specifications of a namespace's templates.
    pub(crate) fn template_bytes_in(&self, namespace: &Label) -> u64 {
        self.templates.bytes.get(namespace)
    }

    fn count_template(&mut self, NamedTemplate { name, spec, revision, .. }: &NamedTemplate, change: i64) {
        self.templates.counts.add(&name.namespace, change);
        self.templates.bytes.add(&name.namespace, change * spec.text_bytes().cast_signed());
        for image in spec.instance.template.cluster_images() {
            self.uses.images.add(image, change);
            let (count, revisions) = &mut self.templates.with_images;
            *count = count.wrapping_add_signed(change);
            *revisions = revisions.wrapping_add_signed(revision.cast_signed().wrapping_mul(change));
        }
    }

    /// Inserts a template, or replaces the one with its name.
    pub(crate) fn put_template(&mut self, template: NamedTemplate) {
        self.take_template(&template.name);
        self.sum.add(|| template.digest());
        self.count_template(&template, 1);
        if template.warm.min > 0 || template.warm.max > 0 {
            self.templates.pooled.insert(template.name.clone());
        }
        if template.spec.instance.template.options().saves_memory() {
            self.templates.saving.insert(template.name.clone());
        }
        self.templates.records.insert(template.name.clone(), Arc::new(template));
    }

    /// Removes a template and returns it.
    pub(crate) fn take_template(&mut self, name: &TemplateName) -> Option<NamedTemplate> {
        let old = Arc::unwrap_or_clone(self.templates.records.remove(name)?);
        self.sum.remove(|| old.digest());
        self.count_template(&old, -1);
        self.templates.pooled.remove(name);
        self.templates.saving.remove(name);
        Some(old)
    }
}
