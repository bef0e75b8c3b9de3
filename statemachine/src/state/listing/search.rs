//! Finds the candidates for a page of sandboxes. They include every match, and the caller checks each.

use std::cmp::Reverse;
use std::ops::Bound;

use super::chunked::ChunkedSet;
use super::terms::{Facet, IdKind, namespace_hash};
use super::{Entry, StartPosition};
use crate::ids::{AgentId, Label, SandboxId};
use crate::state::merge::merged;
use crate::state::{Sandbox, State};

/// The most ids that are sorted for one page, which takes less than a millisecond. If more sandboxes meet a condition, a
/// scan by id finds them often enough.
const MAX_SORTED: usize = 8_192;

type Items<'a, T> = Box<dyn Iterator<Item = T> + Send + 'a>;

/// The parts of a list's filter that the index knows.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Search {
    /// `None` means all namespaces.
    pub namespace: Option<Label>,
    /// See [`Sandbox::current_agent`].
    pub agent: Option<AgentId>,
    /// A match has at least one facet of each condition. Of several common conditions, the first is used.
    pub conditions: Vec<Vec<Facet>>,
}

/// The direction and the bounds of a list by start time.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StartOrder {
    /// Otherwise the oldest is first.
    pub newest_first: bool,
    /// The list continues after this position.
    pub after: Option<StartPosition>,
    /// Sandboxes that started earlier are omitted.
    pub since_micros: i64,
}

/// A state's index for lists.
pub struct Listing<'a> {
    state: &'a State,
    entries: ChunkedSet<Entry>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(state: &'a State, entries: ChunkedSet<Entry>) -> Self {
        Self { state, entries }
    }

    /// The candidates after an id, by id.
    pub fn by_id<'s>(
        &'s self,
        search: &'s Search,
        after: Option<&'s SandboxId>,
    ) -> impl Iterator<Item = &'s Sandbox> + Send {
        let kinds = IdKind::ALL.into_iter().filter(move |kind| Some(*kind) >= after.map(IdKind::of));
        kinds.flat_map(move |kind| self.of_kind(search, kind, after.filter(|id| IdKind::of(id) == kind)))
    }

    fn of_kind(&self, search: &Search, kind: IdKind, after: Option<&SandboxId>) -> Items<'_, &Sandbox> {
        let Some(mut ids) = self.few_ids(search, kind) else {
            let start = after.cloned().map_or_else(|| Bound::Included(kind.first_id()), Bound::Excluded);
            let all = self.state.sandboxes.range((start, Bound::Unbounded));
            return Box::new(all.take_while(move |(id, _)| IdKind::of(id) == kind).map(|(_, found)| found));
        };
        ids.retain(|id| Some(*id) > after);
        ids.sort_unstable();
        ids.dedup();
        Box::new(ids.into_iter().map(|id| self.state.indexed_sandbox(id)))
    }

    /// The ids of one kind that meet the rarest condition, unless there are too many to sort.
    fn few_ids(&self, search: &Search, kind: IdKind) -> Option<Vec<&SandboxId>> {
        let namespace = search.namespace.as_ref().map(namespace_hash);
        let slices = |facet: Facet| {
            let first = facet.term(kind, namespace.unwrap_or(0));
            let last = facet.term(kind, namespace.unwrap_or(u32::MAX));
            let low = Entry { term: first, position: StartPosition::FIRST };
            self.entries.between(low, Entry { term: last, position: StartPosition::end_of(i64::MIN) })
        };
        let ids = |facet: Facet| slices(facet).flatten().map(|entry| &entry.position.id);
        let phases = Facet::phases();
        let conditions = search.conditions.iter().chain(namespace.map(|_| &phases));
        let rarest = conditions
            .map(|facets| (count(facets.iter().copied().flat_map(slices)), facets))
            .filter(|(count, _)| *count <= MAX_SORTED)
            .min_by_key(|(count, _)| *count);
        if let Some(agent) = &search.agent {
            let held = self.state.held.get(agent).into_iter();
            let held = held.flat_map(|held| held.range((kind.first_id(), 0)..)).map(|(id, _)| id);
            let all = held.take_while(|id| IdKind::of(id) == kind).chain(ids(Facet::released_by(agent)));
            let most = rarest.map_or(MAX_SORTED, |(count, _)| count);
            let found: Vec<_> = all.take(most + 1).collect();
            if found.len() <= most {
                return Some(found);
            }
        }
        rarest.map(|(_, facets)| facets.iter().copied().flat_map(ids).collect())
    }

    /// The candidates by start time. There are none unless the search has a namespace.
    pub fn by_start(
        &self,
        search: &Search,
        order: &StartOrder,
    ) -> impl Iterator<Item = (&StartPosition, &Sandbox)> + Send + use<'_, 'a> {
        let mut low = StartPosition::FIRST;
        let mut high = StartPosition::end_of(order.since_micros);
        match order.after.clone() {
            Some(after) if order.newest_first => low = after,
            Some(after) => high = high.min(after),
            None => {}
        }
        let namespace = search.namespace.as_ref().map(namespace_hash);
        let streams = |facets: &[Facet]| -> Vec<_> {
            let terms = facets.iter().flat_map(|facet| {
                IdKind::ALL.into_iter().filter_map(move |kind| Some(facet.term(kind, namespace?)))
            });
            let bound = |term, position: &StartPosition| Entry { term, position: position.clone() };
            terms.map(|term| self.entries.between(bound(term, &low), bound(term, &high))).collect()
        };
        let phases = Facet::phases();
        let rarest =
            search.conditions.iter().min_by_key(|facets| count(streams(facets).into_iter().flatten()));
        let streams = streams(rarest.unwrap_or(&phases)).into_iter();
        let streams = streams.map(|slices| slices.flatten().map(|entry| &entry.position));
        let positions: Items<'_, _> = if order.newest_first {
            Box::new(merged(streams))
        } else {
            Box::new(merged(streams.map(|stream| stream.rev().map(Reverse))).map(|Reverse(found)| found))
        };
        // A sandbox may have several facets of the condition.
        let mut previous = None;
        positions
            .filter(move |position| previous.replace(*position) != Some(*position))
            .map(|position| (position, self.state.indexed_sandbox(&position.id)))
    }
}

/// The number of entries, or one more than [`MAX_SORTED`] if there are more.
fn count<'a>(mut slices: impl Iterator<Item = &'a [Entry]>) -> usize {
    let sum = slices.try_fold(0, |sum, slice| Some(sum + slice.len()).filter(|sum| *sum <= MAX_SORTED));
    sum.unwrap_or(MAX_SORTED + 1)
}
