//! Finds the candidates for a page of sandboxes. They include every match, and the caller checks each.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::Bound;

use super::chunked::ChunkedSet;
use super::terms::{Facet, IdKind, namespace_hash};
use super::{Entry, StartPosition};
use crate::state::collections::merge::merged;
use crate::state::{Sandbox, State};
use crate::values::ids::{AgentId, Label, SandboxId};

/// The ids that meet a condition are sorted if they are at most this part of all. Otherwise a scan by id finds them
/// often enough.
const SORTED_PART: usize = 32;
/// The bounds of that limit. Sorting the most takes less than a millisecond, because only a page of them is ordered.
const MIN_SORT_LIMIT: usize = 8_192;
const MAX_SORT_LIMIT: usize = 32_768;
/// The most conditions that a list by start time intersects. It takes the rarest.
const MAX_INTERSECTED: usize = 8;

type Items<'a, T> = Box<dyn Iterator<Item = T> + Send + 'a>;

/// The parts of a list's filter that the index knows.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Search {
    /// `None` means all namespaces.
    pub namespace: Option<Label>,
    /// See [`Sandbox::current_agent`].
    pub agent: Option<AgentId>,
    /// A match has at least one facet of each condition.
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
        let kinds = IdKind::ALL.into_iter().filter(move |kind| Some(*kind) >= after.map(IdKind::from_id));
        kinds.flat_map(move |kind| self.of_kind(search, kind, after.filter(|id| IdKind::from_id(id) == kind)))
    }

    fn of_kind(&self, search: &Search, kind: IdKind, after: Option<&SandboxId>) -> Items<'_, &Sandbox> {
        let Some(ids) = self.few_ids(search, kind) else {
            let start = after.cloned().map_or_else(|| Bound::Included(kind.first_id()), Bound::Excluded);
            let all = self.state.sandboxes.range((start, Bound::Unbounded));
            return Box::new(
                all.take_while(move |(id, _)| IdKind::from_id(id) == kind).map(|(_, found)| found),
            );
        };
        let mut later: BinaryHeap<_> = ids.into_iter().filter(|id| Some(*id) > after).map(Reverse).collect();
        let mut previous = None;
        let ascending = std::iter::from_fn(move || later.pop()).map(|Reverse(id)| id);
        let distinct = ascending.filter(move |id| {
            let is_new = previous != Some(*id);
            previous = Some(*id);
            is_new
        });
        Box::new(distinct.map(|id| self.state.indexed_sandbox(id)))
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
        let limit = (self.state.sandbox_count() / SORTED_PART).clamp(MIN_SORT_LIMIT, MAX_SORT_LIMIT);
        let phases = Facet::phases();
        let conditions = search.conditions.iter().chain(namespace.map(|_| &phases));
        let rarest = conditions
            .map(|facets| (count(facets.iter().copied().flat_map(slices), limit), facets))
            .filter(|(count, _)| *count <= limit)
            .min_by_key(|(count, _)| *count);
        if let Some(agent) = &search.agent {
            let held = self.state.held.get(agent).into_iter();
            let held = held.flat_map(|held| held.range((kind.first_id(), 0)..)).map(|(id, _)| id);
            let all = held.take_while(|id| IdKind::from_id(id) == kind).chain(ids(Facet::released_by(agent)));
            let most = rarest.map_or(limit, |(count, _)| count);
            let found: Vec<_> = all.take(most + 1).collect();
            if found.len() <= most {
                return Some(found);
            }
        }
        rarest.map(|(_, facets)| facets.iter().copied().flat_map(ids).collect())
    }

    /// The candidates by start time. There are none unless the search has a namespace.
    ///
    /// It intersects the conditions: the next candidate is the farthest of their next entries, because no match can
    /// come before that.
    pub fn by_start(
        &self,
        search: &Search,
        order: &StartOrder,
    ) -> impl Iterator<Item = (&StartPosition, &Sandbox)> + Send + use<'_, 'a> {
        let mut order = order.clone();
        let namespace = search.namespace.as_ref().map(namespace_hash);
        let phases = [Facet::phases()];
        let conditions = if search.conditions.is_empty() { &phases[..] } else { &search.conditions[..] };
        let cursors = |facets: &Vec<Facet>| -> Vec<Cursor<'_>> {
            let terms = facets.iter().flat_map(|facet| {
                IdKind::ALL.into_iter().filter_map(move |kind| Some(facet.term(kind, namespace?)))
            });
            terms.filter_map(|term| self.seek(term, &order)).collect()
        };
        let mut conditions: Vec<_> = conditions.iter().map(cursors).collect();
        if conditions.len() > MAX_INTERSECTED {
            conditions.sort_by_cached_key(|cursors| {
                count(cursors.iter().flat_map(|cursor| self.rest(cursor.term, &order)), MIN_SORT_LIMIT)
            });
            conditions.truncate(MAX_INTERSECTED);
        }
        std::iter::from_fn(move || {
            let mut farthest: Option<&StartPosition> = None;
            for cursors in &conditions {
                let nearest = cursors.iter().map(|cursor| cursor.head).min_by(|a, b| order.compare(a, b))?;
                farthest = farthest.into_iter().chain([nearest]).max_by(|a, b| order.compare(a, b));
            }
            let position = farthest?;
            order.after = Some(position.clone());
            for cursors in &mut conditions {
                // Each cursor moves past the candidate, and is dropped when its term has no more entries.
                cursors.retain_mut(|cursor| {
                    if order.compare(cursor.head, position).is_gt() {
                        return true;
                    }
                    let Some(next) = self.seek(cursor.term, &order) else { return false };
                    *cursor = next;
                    true
                });
            }
            Some((position, self.state.indexed_sandbox(&position.id)))
        })
    }

    /// The sandboxes of all namespaces, the newest first.
    pub fn newest(&self) -> impl Iterator<Item = &Sandbox> + use<'_, 'a> {
        let order = StartOrder { newest_first: true, ..StartOrder::default() };
        let namespaces: BTreeSet<_> = self.state.usage.keys().map(namespace_hash).collect();
        let mut streams = Vec::new();
        for namespace in namespaces {
            for facet in Facet::phases() {
                let terms = IdKind::ALL.map(|kind| facet.term(kind, namespace));
                let used = terms.into_iter().filter(|term| self.seek(*term, &order).is_some());
                streams
                    .extend(used.map(|term| self.rest(term, &order).flatten().map(|entry| &entry.position)));
            }
        }
        merged(streams).map(|position| self.state.indexed_sandbox(&position.id))
    }

    /// The entries of a term that a list has yet to reach, the newest first.
    fn rest(&self, term: u64, order: &StartOrder) -> impl DoubleEndedIterator<Item = &[Entry]> + use<'_, 'a> {
        let mut low = StartPosition::FIRST;
        let mut high = StartPosition::end_of(order.since_micros);
        match order.after.clone() {
            Some(after) if order.newest_first => low = after,
            Some(after) => high = high.min(after),
            None => {}
        }
        self.entries.between(Entry { term, position: low }, Entry { term, position: high })
    }

    fn seek(&self, term: u64, order: &StartOrder) -> Option<Cursor<'_>> {
        let mut rest = self.rest(term, order).flatten();
        let next = if order.newest_first { rest.next() } else { rest.next_back() };
        Some(Cursor { term, head: &next?.position })
    }
}

/// The next entry of a term.
struct Cursor<'a> {
    term: u64,
    head: &'a StartPosition,
}

impl StartOrder {
    fn compare(&self, a: &StartPosition, b: &StartPosition) -> Ordering {
        if self.newest_first { a.cmp(b) } else { b.cmp(a) }
    }
}

/// The number of entries, or one more than `limit` if there are more.
fn count<'a>(mut slices: impl Iterator<Item = &'a [Entry]>, limit: usize) -> usize {
    let sum = slices.try_fold(0, |sum, slice| Some(sum + slice.len()).filter(|sum| *sum <= limit));
    sum.unwrap_or(limit + 1)
}
