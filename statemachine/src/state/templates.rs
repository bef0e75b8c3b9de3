//! The table of named templates.

use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::State;
use crate::encoding::{digest_of, tags};
use crate::ids::{Digest, Label, Revision, Timestamp};
use crate::named_template::{Backoff, Blocked, TemplateName, TemplateSpec, WarmRange};

/// The length of the windows in which claims are counted, in nanoseconds.
const DEMAND_WINDOW: i64 = 30_000_000_000;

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
    /// The revision at which its earlier instances became outdated. Only instances of this version can be claimed.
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
    /// A template by its name.
    pub fn template(&self, name: &TemplateName) -> Option<&NamedTemplate> {
        self.templates.get(name).map(Arc::as_ref)
    }

    /// All templates, by name.
    pub fn templates(&self) -> impl ExactSizeIterator<Item = &NamedTemplate> {
        self.templates.values().map(Arc::as_ref)
    }

    /// The templates from a name onward.
    pub fn templates_from(&self, start: Bound<TemplateName>) -> impl Iterator<Item = &NamedTemplate> {
        self.templates.range((start, Bound::Unbounded)).map(|(_, template)| template.as_ref())
    }

    pub(crate) fn has_templates_in(&self, namespace: &Label) -> bool {
        // "0" sorts before every other label.
        let first = "0".parse().map(|name| TemplateName { namespace: namespace.clone(), name });
        let first = first.ok().and_then(|first| self.templates_from(Bound::Included(first)).next());
        first.is_some_and(|template| template.name.namespace == *namespace)
    }

    /// Inserts a template, or replaces the one with its name.
    pub(crate) fn put_template(&mut self, template: NamedTemplate) {
        self.take_template(&template.name);
        self.sum.add(|| template.digest());
        self.templates.insert(template.name.clone(), Arc::new(template));
    }

    /// Removes a template and returns it.
    pub(crate) fn take_template(&mut self, name: &TemplateName) -> Option<NamedTemplate> {
        let old = Arc::unwrap_or_clone(self.templates.remove(name)?);
        self.sum.remove(|| old.digest());
        Some(old)
    }
}
