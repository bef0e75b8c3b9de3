//! What agents run and the state does not know. Only the leader hears of it; it is no part of the state.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{AgentId, Generation, SandboxId};
use crate::spec::SandboxSpec;
use crate::state::State;
use crate::text_map::Labels;

/// Whose label a sandbox bears.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Origin {
    /// This cluster's, or that of one whose agents it took over: if the state does not know it, it is an orphan.
    Ours,
    /// Nobody's: it ran before Sandkeeper knew it. It may be adopted, and is left alone until then.
    Unlabelled,
    /// Another cluster's. It is left alone.
    Other,
}

/// What each agent that was heard has, and is not in the state; cheap to clone. One that has nothing of the kind has an
/// empty list, one that has not said yet what it runs has none.
pub type UnknownByAgent = imbl::OrdMap<AgentId, Arc<[UnknownSandbox]>>;

/// A sandbox that an agent has, and that is not in the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownSandbox {
    /// Who has it.
    pub agent: AgentId,
    /// Its id there.
    pub id: SandboxId,
    /// Its generation there.
    pub generation: Generation,
    /// Whose label it bears.
    pub origin: Origin,
    /// What it is, if it may be adopted.
    pub adoptable: Option<Box<Adoptable>>,
}

/// What is known of a sandbox that may be adopted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoptable {
    /// How it was started, as its agent says. Its name is its id.
    pub spec: SandboxSpec,
    /// Its labels.
    pub labels: Labels,
}

impl State {
    /// Whether what an agent has is unknown here. An id alone does not tell: a backup may know an older generation, and two machines may
    /// each run something under one name of their own.
    pub fn is_unknown(
        &self,
        agent: &AgentId,
        id: &SandboxId,
        generation: Generation,
        origin: Origin,
    ) -> bool {
        self.sandbox(id).is_none_or(|known| match origin {
            Origin::Ours => known.status.generation < generation,
            Origin::Unlabelled | Origin::Other => known.status.held.iter().all(|held| held.agent != *agent),
        })
    }
}
