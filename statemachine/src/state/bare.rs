//! A bare state: what a snapshot and a long log are folded into at a start, when nobody decides on the state or reads it. Most of
//! what a fold costs is to keep indexes and the digest; made once, at the end, they are the same.

use imbl::OrdMap;

use super::State;
use super::digest::{KeptSum, RecordSum};
use crate::ids::{NameKey, SandboxId};

/// Records that can't be together in one state: they are corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Impossible(pub(super) String);

/// Live sandboxes by their names: see [`State::index_names`].
pub struct NameIndex(pub(super) OrdMap<NameKey, SandboxId>);

impl State {
    /// The same state without its digest, and without what follows from the records of agents and sandboxes: indexes, and what
    /// agents have given away. Only [`Self::apply`] may be called on it, which then finds fewer impossible events, until it is
    /// [whole](Self::whole) again.
    #[must_use]
    pub fn bare(self) -> Self {
        if self.is_bare {
            return self.without_digest();
        }
        let agents =
            self.agents.iter().map(|(id, agent)| (id.clone(), agent.clone().without_derived())).collect();
        Self { agents, is_bare: true, ..self.stripped().without_digest() }
    }

    /// The same state with everything that a bare one lacks. Goes through all records if it is one.
    ///
    /// # Errors
    /// If the records are impossible.
    pub fn whole(self) -> Result<Self, Impossible> {
        self.whole_with(|records| move || (records.record_sum(), records.index_names()))
    }

    /// The same. `begin` gets the records, and begins to find their [sum](Self::record_sum) and [names](Self::index_names), perhaps
    /// on other threads; what it returns is asked for these when the rest is there.
    ///
    /// # Errors
    /// If the records are impossible.
    pub fn whole_with<S: FnOnce() -> (RecordSum, Result<NameIndex, Impossible>)>(
        self,
        begin: impl FnOnce(Self) -> S,
    ) -> Result<Self, Impossible> {
        if !self.is_bare {
            return Ok(self);
        }
        let aside = begin(self.clone());
        let mut state = self.stripped();
        state.index_rest()?;
        let (sum, names) = aside();
        Ok(Self { sum: KeptSum::of(sum), names: names?.0, ..state })
    }

    /// The records, and what is kept beside those of requests and streams.
    fn stripped(self) -> Self {
        Self {
            revision: self.revision,
            last_time: self.last_time,
            history: self.history,
            sum: KeptSum::NONE,
            cluster: self.cluster,
            sandboxes: self.sandboxes,
            agents: self.agents,
            requests: self.requests,
            streams: self.streams,
            drains: self.drains,
            volumes: self.volumes,
            access: self.access,
            templates: self.templates,
            jobs: self.jobs,
            request_ends: self.request_ends,
            stream_ends: self.stream_ends,
            remembered_more: self.remembered_more,
            ..Self::default()
        }
    }
}

/// In such an order that a tree of imbl's that is filled in it has full leaves: every second one first. In ascending order each leaf
/// is split when it is full, and both halves stay as they are.
pub(crate) fn packed<T>(sorted: Vec<T>) -> impl Iterator<Item = T> {
    let mut others = Vec::with_capacity(sorted.len() / 2);
    let mut first = Vec::with_capacity(sorted.len().div_ceil(2));
    for (at, item) in sorted.into_iter().enumerate() {
        if at % 2 == 0 { &mut first } else { &mut others }.push(item);
    }
    first.into_iter().chain(others)
}
