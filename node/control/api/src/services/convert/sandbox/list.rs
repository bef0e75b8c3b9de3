//! The filter and page size of a sandbox list.

use std::collections::BTreeMap;

use prost::Message;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::MAX_LABELS;
use sandkeeper_statemachine::{
    AgentId, Facet, Label, Owner, Phase, Rejection, Sandbox, Search, StartOrder, StartPosition,
};
use sandkeeper_syntax::selector::{Selector, Term, Test};

use super::{phase, phases};
use crate::services::convert::Fields;
use crate::services::convert::paging::DEFAULT_PAGE_SIZE;

/// The maximum number of sandboxes per page.
pub const MAX_PAGE_SIZE: u32 = 5_000;
/// The most values of an `in` term that is looked up in the index. A longer term is only checked.
const MAX_VALUES: usize = 32;

/// The effective page size of a request.
pub(crate) fn page_size(wire: &v1::ListSandboxesRequest) -> usize {
    if wire.page_size == 0 { DEFAULT_PAGE_SIZE as usize } else { wire.page_size as usize }
}

/// Selects the sandboxes that match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filter {
    namespace: Option<Label>,
    labels: BTreeMap<String, String>,
    selector: Selector,
    phases: Vec<v1::Phase>,
    agent: Option<AgentId>,
    include_warm: bool,
    template: Option<String>,
    owner: Option<Owner>,
    include_unowned: bool,
}

impl Filter {
    /// Decodes the filter of a list.
    ///
    /// # Errors
    /// Every violation.
    pub(crate) fn decode(wire: &v1::ListSandboxesRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let namespace = fields.optional("namespace", &wire.namespace);
        let agent = fields.optional("agent_id", &wire.agent_id);
        let phases = phases(&mut fields, &wire.phases);
        let selector = fields.optional("selector", &wire.selector).unwrap_or_default();
        let owner = fields.optional("owner", &wire.owner);
        let size = wire.page_size;
        fields.require(
            size <= MAX_PAGE_SIZE,
            "page_size",
            format!("must be at most {MAX_PAGE_SIZE}, is {size}"),
        );
        fields.done()?;
        let template = wire.by_start.as_ref().map(|order| &order.template).filter(|name| !name.is_empty());
        Ok(Self {
            template: template.cloned(),
            namespace,
            labels: wire.label_selector.clone(),
            selector,
            phases,
            agent,
            include_warm: wire.include_warm,
            owner,
            include_unowned: wire.include_unowned,
        })
    }

    /// Whether the list covers a sandbox's namespace and owner.
    pub(crate) fn covers(&self, sandbox: &Sandbox) -> bool {
        let has_owner =
            |wanted: &Owner| sandbox.owner().map_or(self.include_unowned, |owner| owner.is(wanted));
        self.owner.as_ref().is_none_or(has_owner)
            && self.namespace.as_ref().is_none_or(|namespace| *namespace == sandbox.spec.name.namespace)
    }

    /// Whether the filter selects a sandbox.
    pub(crate) fn matches(&self, sandbox: &Sandbox) -> bool {
        let status = &sandbox.status;
        self.covers(sandbox)
            && (self.phases.is_empty() || self.phases.contains(&phase(sandbox)))
            && (self.include_warm || !sandbox.spec.template.is_warm())
            && self.agent.as_ref().is_none_or(|agent| sandbox.current_agent() == Some(agent))
            && self.labels.iter().all(|(key, value)| status.labels.get(key) == Some(value))
            && self.selector.matches(|key| status.labels.get(key))
            && self.template.as_deref().is_none_or(|name| sandbox.template_alias().as_deref() == Some(name))
    }

    /// What the index can look up.
    pub(crate) fn search(&self) -> Search {
        // No sandbox has more labels than this.
        let labels = self.labels.iter().take(MAX_LABELS);
        let labels = labels.filter_map(|(key, value)| Some(vec![Facet::label(key, value)?]));
        let terms = self.selector.0.iter().filter_map(facets_of_term);
        let template = self.template.as_deref().map(|name| vec![Facet::template(name)]);
        let phases = (!self.phases.is_empty()).then(|| facets_of_phases(&self.phases));
        let mut search = Search::default();
        search.namespace.clone_from(&self.namespace);
        search.agent.clone_from(&self.agent);
        search.conditions = phases.into_iter().chain(template).chain(labels).chain(terms).collect();
        search
    }
}

/// The facets of which a sandbox must have one to meet a term. `None` if the index does not help.
fn facets_of_term(Term { key, test }: &Term) -> Option<Vec<Facet>> {
    match test {
        Test::Equals(value) => Some(vec![Facet::label(key, value)?]),
        Test::In(values) if values.len() <= MAX_VALUES => {
            values.iter().map(|value| Facet::label(key, value)).collect()
        }
        Test::Exists => Some(vec![Facet::label_key(key)?]),
        _ => None,
    }
}

fn facets_of_phases(phases: &[v1::Phase]) -> Vec<Facet> {
    let all = [
        (v1::Phase::Pending, Facet::phase(Phase::Pending)),
        (v1::Phase::Allocated, Facet::phase(Phase::Allocated)),
        (v1::Phase::Running, Facet::phase(Phase::Running)),
        (v1::Phase::Terminating, Facet::phase(Phase::Terminating)),
        (v1::Phase::Failed, Facet::phase(Phase::Failed)),
        (v1::Phase::Lost, Facet::phase(Phase::Lost)),
        (v1::Phase::Stopping, Facet::phase(Phase::Stopping)),
        (v1::Phase::Stopped, Facet::phase(Phase::Stopped)),
        (v1::Phase::Suspended, Facet::SUSPENDED),
    ];
    all.into_iter().filter(|(phase, _)| phases.contains(phase)).map(|(_, facet)| facet).collect()
}

/// Decodes the order of a list by start time.
///
/// # Errors
/// Every violation.
pub(crate) fn start_order(wire: &v1::ListSandboxesRequest) -> Result<Option<StartOrder>, Rejection> {
    let Some(by_start) = &wire.by_start else { return Ok(None) };
    let mut fields = Fields::default();
    fields.require(!wire.namespace.is_empty(), "namespace", "is required with by_start");
    fields.require(
        wire.page_token.is_empty(),
        "page_token",
        "must be empty with by_start; use by_start.after",
    );
    let mut order = StartOrder::default();
    order.newest_first = by_start.newest_first;
    order.since_micros = by_start.since_micros;
    order.after = by_start.after.as_ref().and_then(|after| {
        let id = fields.parsed("by_start.after.sandbox_id", &after.sandbox_id)?;
        Some(StartPosition { start_micros: after.start_micros, id })
    });
    fields.done().map(|()| Some(order))
}

/// A checksum of a list's filter, which all of its pages must share. It omits `selector`, so that nodes of release
/// 0.1.0 compute the same value.
pub(crate) fn checksum(wire: &v1::ListSandboxesRequest) -> u32 {
    let asked = v1::ListSandboxesRequest {
        page_size: 0,
        page_token: String::new(),
        read: None,
        selector: String::new(),
        ..wire.clone()
    };
    crc32fast::hash(&asked.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use test_lives::world::World;

    use super::*;

    fn request() -> v1::ListSandboxesRequest {
        v1::ListSandboxesRequest::default()
    }

    #[test]
    fn a_filter_requires_every_set_field_to_match() {
        let mut world = World::with_agent();
        let (id, _) = world.create_strong("web");
        let sandbox = world.state.sandbox(&id).unwrap();
        let labels = |value: &str| BTreeMap::from([("app".to_owned(), value.to_owned())]);
        let yes = [
            request(),
            v1::ListSandboxesRequest { namespace: "default".into(), ..request() },
            v1::ListSandboxesRequest { agent_id: "a1".into(), ..request() },
            v1::ListSandboxesRequest { phases: vec![v1::Phase::Allocated.into()], ..request() },
            v1::ListSandboxesRequest { label_selector: labels("web"), ..request() },
        ];
        for wire in yes {
            assert!(Filter::decode(&wire).unwrap().matches(sandbox), "{wire:?}");
        }
        let no = [
            v1::ListSandboxesRequest { namespace: "prod".into(), ..request() },
            v1::ListSandboxesRequest { agent_id: "a2".into(), ..request() },
            v1::ListSandboxesRequest { phases: vec![v1::Phase::Running.into()], ..request() },
            v1::ListSandboxesRequest { label_selector: labels("db"), ..request() },
        ];
        for wire in no {
            assert!(!Filter::decode(&wire).unwrap().matches(sandbox), "{wire:?}");
        }
    }

    #[test]
    fn bad_filters_are_rejected_and_tokens_are_tied_to_a_filter() {
        let bad = [
            v1::ListSandboxesRequest { namespace: "NO".into(), ..request() },
            v1::ListSandboxesRequest { agent_id: "NO".into(), ..request() },
            v1::ListSandboxesRequest { selector: "app in web".into(), ..request() },
            v1::ListSandboxesRequest { phases: vec![99], ..request() },
            v1::ListSandboxesRequest { phases: vec![0], ..request() },
            v1::ListSandboxesRequest { page_size: MAX_PAGE_SIZE + 1, ..request() },
        ];
        for wire in bad {
            assert!(matches!(Filter::decode(&wire), Err(Rejection::Invalid(_))), "{wire:?}");
        }
        let sized = v1::ListSandboxesRequest { page_size: 3, page_token: "x".into(), ..request() };
        assert_eq!(checksum(&sized), checksum(&request()));
        let other = v1::ListSandboxesRequest { namespace: "prod".into(), ..request() };
        assert_ne!(checksum(&other), checksum(&request()));
    }
}
