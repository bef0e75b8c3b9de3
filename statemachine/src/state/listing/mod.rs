//! The index behind lists of sandboxes. It is an inverted index: for each [`Facet`] and namespace, it has the sandboxes in
//! the order of their start. A sandbox has one entry for its phase, one for its template, and one for each label.
//!
//! No decision reads it, so a decider's working copy does not maintain it.

mod chunked;
mod search;
mod terms;

use std::cmp::Ordering;

use chunked::{ChunkedSet, Least};
pub use search::{Listing, Search, StartOrder};
pub use terms::Facet;
pub(super) use terms::Terms;

use super::{Sandbox, State};
use crate::values::ids::SandboxId;

/// The place of a sandbox in a list by start time. The newest sorts first, and equal times sort by id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartPosition {
    /// See [`Sandbox::start_micros`].
    pub start_micros: i64,
    /// The sandbox.
    pub id: SandboxId,
}

impl StartPosition {
    /// It sorts before every sandbox.
    const FIRST: Self = Self { start_micros: i64::MAX, id: SandboxId::MIN };

    /// It sorts after the sandboxes that started at this time or later, and before the others.
    fn end_of(since_micros: i64) -> Self {
        Self { start_micros: since_micros.saturating_sub(1), id: SandboxId::MIN }
    }
}

impl Ord for StartPosition {
    fn cmp(&self, other: &Self) -> Ordering {
        other.start_micros.cmp(&self.start_micros).then_with(|| self.id.cmp(&other.id))
    }
}

impl PartialOrd for StartPosition {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// See [`Facet::term`].
    term: u64,
    position: StartPosition,
}

// Most sandboxes have two to four.
const _: () = assert!(size_of::<Entry>() <= 40);

impl Least for Entry {
    const LEAST: Self = Self { term: 0, position: StartPosition::FIRST };
}

impl Terms {
    fn entry(&self, term: u64, id: &SandboxId) -> Entry {
        Entry { term, position: StartPosition { start_micros: self.start_micros, id: id.clone() } }
    }

    /// The entries that `other` lacks.
    fn without<'a>(&'a self, other: &'a Self, id: &'a SandboxId) -> impl Iterator<Item = Entry> {
        let is_shared = |term: &u64| self.start_micros == other.start_micros && other.terms.contains(term);
        self.terms.iter().filter(move |term| !is_shared(term)).map(|term| self.entry(*term, id))
    }
}

/// `None` if the state does not maintain the index.
#[derive(Clone, Debug)]
pub(super) struct ListIndex(Option<ChunkedSet<Entry>>);

impl Default for ListIndex {
    fn default() -> Self {
        Self(Some(ChunkedSet::default()))
    }
}

/// An index that is not maintained equals any other.
impl PartialEq for ListIndex {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().zip(other.0.as_ref()).is_none_or(|(mine, theirs)| mine == theirs)
    }
}

impl ListIndex {
    pub(super) const NONE: Self = Self(None);

    /// Builds the index from the records.
    pub(super) fn from_state(state: &State) -> Self {
        Self(Some(entries_of(state)))
    }

    /// The entries that a record has in this index.
    pub(super) fn terms(&self, sandbox: &Sandbox) -> Terms {
        if self.0.is_some() { Terms::from_sandbox(sandbox) } else { Terms::default() }
    }

    /// Replaces a sandbox's old entries with its new ones.
    pub(super) fn update(&mut self, id: &SandboxId, before: &Terms, after: &Terms) {
        if let Some(entries) = &mut self.0 {
            before.without(after, id).for_each(|entry| entries.remove(&entry));
            after.without(before, id).for_each(|entry| entries.insert(entry));
        }
    }
}

fn entries_of(state: &State) -> ChunkedSet<Entry> {
    let mut entries = Vec::with_capacity(state.sandbox_count());
    for sandbox in state.sandboxes() {
        entries.extend(Terms::from_sandbox(sandbox).without(&Terms::default(), &sandbox.id));
    }
    entries.into_iter().collect()
}

impl State {
    /// The index for lists of sandboxes. Scans all records if the state does not maintain it.
    pub fn listing(&self) -> Listing<'_> {
        Listing::new(self, self.list_index.0.clone().unwrap_or_else(|| entries_of(self)))
    }
}
