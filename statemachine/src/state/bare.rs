//! A bare state has no indexes or digest. Startup loads a snapshot and replays the log into one, while nothing reads
//! it. Maintaining indexes and the digest is most of the cost of applying, so they are built once at the end.

use imbl::OrdMap;

use super::State;
use super::digest::{KeptSum, RecordSum};
use super::listing::ListIndex;
use crate::values::ids::{Label, NameKey, SandboxId};

/// The records are inconsistent, and therefore corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Impossible(pub(super) String);

/// Live sandboxes by their names, and the index for lists: see [`State::index_names`].
pub struct NameIndex {
    pub(super) names: OrdMap<Label, OrdMap<NameKey, SandboxId>>,
    pub(super) list_index: ListIndex,
}

impl State {
    /// Drops the digest and everything derived from agent and sandbox records: the indexes and agents' allocated
    /// capacity. Until the state is [whole](Self::whole) again, only [`Self::apply`] may be called, and it detects
    /// fewer impossible events.
    #[must_use]
    pub fn bare(self) -> Self {
        if self.is_bare {
            return self.without_digest();
        }
        let agents =
            self.agents.iter().map(|(id, agent)| (id.clone(), agent.clone().without_derived())).collect();
        Self { agents, is_bare: true, ..self.stripped().without_digest() }
    }

    /// Rebuilds what a bare state lacks by scanning all records. Other states are returned unchanged.
    ///
    /// # Errors
    /// If the records are inconsistent.
    pub fn whole(self) -> Result<Self, Impossible> {
        self.whole_with(|records| move || (records.record_sum(), records.index_names()))
    }

    /// Like [`Self::whole`], but `begin` gets the records and starts computing their [sum](Self::record_sum) and
    /// [names](Self::index_names), possibly on other threads. The closure that it returns is called last for the
    /// results.
    ///
    /// # Errors
    /// If the records are inconsistent.
    pub fn whole_with<S: FnOnce() -> (RecordSum, Result<NameIndex, Impossible>)>(
        self,
        begin: impl FnOnce(Self) -> S,
    ) -> Result<Self, Impossible> {
        if !self.is_bare {
            return Ok(self);
        }
        let finish = begin(self.clone());
        let mut state = self.stripped();
        state.index_all_but_names()?;
        let (sum, indexes) = finish();
        let NameIndex { names, list_index } = indexes?;
        Ok(Self { sum: KeptSum::new(sum), names, list_index, ..state })
    }

    /// Keeps only the records, and the bookkeeping for requests and streams.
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
            backups: self.backups,
            timeline: self.timeline,
            volumes: self.volumes,
            access: self.access,
            templates: self.templates,
            jobs: self.jobs,
            catalogs: self.catalogs,
            uses: self.uses,
            meters: self.meters,
            stream_ends: self.stream_ends,
            stream_answer_count: self.stream_answer_count,
            ..Self::default()
        }
    }
}

/// Reorders sorted items so that inserting them fills the leaves of an imbl tree: every second item goes first. In
/// ascending order, each full leaf would split and both halves would stay half empty.
pub(crate) fn packed<T>(sorted: Vec<T>) -> impl Iterator<Item = T> {
    let mut others = Vec::with_capacity(sorted.len() / 2);
    let mut first = Vec::with_capacity(sorted.len().div_ceil(2));
    for (at, item) in sorted.into_iter().enumerate() {
        if at % 2 == 0 { &mut first } else { &mut others }.push(item);
    }
    first.into_iter().chain(others)
}
