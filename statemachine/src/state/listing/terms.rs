//! What the list index records about a sandbox.

use std::borrow::Cow;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::UNIX_EPOCH;

use sandkeeper_vocabulary::labels;
use smallvec::SmallVec;

use crate::state::{Phase, Sandbox};
use crate::values::ids::{AgentId, Label, SandboxId};

/// The facets below this number are phases, so that no label can collide with one.
const FIRST_HASHED: u64 = 16;

/// A property by which the index finds sandboxes. Different properties may have the same facet, because most are hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Facet(u32);

impl Facet {
    /// The sandboxes that the API shows as SUSPENDED.
    pub const SUSPENDED: Self = Self(Phase::ALL.len() as u32);

    /// The sandboxes in a phase, without the [suspended](Self::SUSPENDED) ones.
    pub fn phase(phase: Phase) -> Self {
        Self(phase as u32)
    }

    /// Each sandbox has exactly one of these.
    pub fn phases() -> Vec<Self> {
        (0..=Self::SUSPENDED.0).map(Self).collect()
    }

    /// The sandboxes with a label's value. `None` if the index omits that label.
    pub fn label(key: &str, value: &str) -> Option<Self> {
        (key != labels::STARTED_AT && key != labels::TEMPLATE).then(|| Self::hashed((0u8, key, value)))
    }

    /// The sandboxes that have a label. `None` if the index cannot find them: it has only the label by whose
    /// presence gateways list snapshots.
    pub fn label_key(key: &str) -> Option<Self> {
        (key == labels::SNAPSHOT).then(|| Self::hashed((1u8, key)))
    }

    /// The sandboxes with a [template alias](Sandbox::template_alias).
    pub fn template(alias: &str) -> Self {
        Self::hashed((2u8, alias))
    }

    /// The sandboxes that name an agent but hold no allocation there. Another index has those that do.
    pub(super) fn released_by(agent: &AgentId) -> Self {
        Self::hashed((3u8, agent.as_str()))
    }

    fn hashed(property: impl Hash) -> Self {
        Self((hash(property) >> 34).max(FIRST_HASHED) as u32)
    }

    /// Combines 30 bits of the facet, 2 of the kind and 32 of the namespace, in this order of significance.
    pub(super) fn term(self, kind: IdKind, namespace: u32) -> u64 {
        u64::from(self.0) << 34 | (kind as u64) << 32 | u64::from(namespace)
    }
}

/// The hash is never stored or sent, so it may differ between builds.
fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

pub(super) fn namespace_hash(namespace: &Label) -> u32 {
    hash(namespace.as_str()) as u32
}

/// Ids sort by their kind first, and are evenly spread only within a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IdKind {
    Fast,
    Strong,
    Adopted,
}

impl IdKind {
    pub(super) const ALL: [Self; 3] = [Self::Fast, Self::Strong, Self::Adopted];

    pub(super) fn from_id(id: &SandboxId) -> Self {
        match id {
            SandboxId::Fast(_) => Self::Fast,
            SandboxId::Strong(_) => Self::Strong,
            SandboxId::Adopted(_) => Self::Adopted,
        }
    }

    pub(super) fn first_id(self) -> SandboxId {
        match self {
            Self::Fast => SandboxId::MIN,
            Self::Strong => SandboxId::Strong(uuid::Uuid::nil()),
            Self::Adopted => SandboxId::Adopted("0".parse().expect("a digit is a valid label")),
        }
    }
}

/// A sandbox's entries in the index. The default has none.
#[derive(Default)]
pub(in crate::state) struct Terms {
    pub(super) start_micros: i64,
    pub(super) terms: SmallVec<u64, 8>,
}

impl Terms {
    pub(super) fn from_sandbox(sandbox: &Sandbox) -> Self {
        let status = &sandbox.status;
        let kind = IdKind::from_id(&sandbox.id);
        let namespace = namespace_hash(&sandbox.spec.name.namespace);
        let mut terms = SmallVec::new();
        let mut add = |facet: Facet| terms.push(facet.term(kind, namespace));
        add(if status.is_suspended() || status.is_saved() {
            Facet::SUSPENDED
        } else {
            Facet::phase(status.phase)
        });
        for (key, value) in status.labels.iter() {
            Facet::label(key, value).into_iter().chain(Facet::label_key(key)).for_each(&mut add);
        }
        if let Some(alias) = sandbox.template_alias() {
            add(Facet::template(&alias));
        }
        if let Some(agent) = sandbox.current_agent()
            && !status.held.iter().any(|held| held.agent == *agent)
        {
            add(Facet::released_by(agent));
        }
        Self { start_micros: sandbox.start_micros(), terms }
    }
}

impl Sandbox {
    /// The agent of the current generation, if any. A failed generation keeps its agent, which has the log.
    pub fn current_agent(&self) -> Option<&AgentId> {
        self.status.agent.as_ref().filter(|_| !matches!(self.status.phase, Phase::Pending | Phase::Stopped))
    }

    /// When its owner got it, in Unix microseconds: the time that a gateway has recorded, or else that of its creation.
    pub fn start_micros(&self) -> i64 {
        let recorded = self.status.labels.get(labels::STARTED_AT).and_then(|text| {
            let time = humantime::parse_rfc3339(text).ok()?;
            i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_micros()).ok()
        });
        recorded.unwrap_or(self.created.0 / 1000)
    }

    /// The name of its template that a gateway has recorded, or else the template's own. A template of another namespace
    /// has the prefix `NAMESPACE/`.
    pub fn template_alias(&self) -> Option<Cow<'_, str>> {
        let origin = self.spec.template.origin.as_ref();
        let name = self.status.labels.get(labels::TEMPLATE).or(origin.map(|origin| origin.name.as_str()))?;
        let namespace = origin.and_then(|origin| origin.namespace.as_ref());
        Some(namespace.map_or(Cow::Borrowed(name), |namespace| format!("{namespace}/{name}").into()))
    }
}
