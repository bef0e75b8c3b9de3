//! Unmanaged sandboxes: those that agents run but the state lacks. Only the leader knows them; they are not replicated.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::spec::SandboxSpec;
use crate::state::State;
use crate::values::ids::{AgentId, Generation, SandboxId};
use crate::values::text_map::Labels;

/// Which cluster's label a sandbox has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Origin {
    /// This cluster's, or that of a cluster whose agents it took over. If the state lacks it, it is an orphan.
    Ours,
    /// No label: it predates Sandkeeper. It may be adopted, and is left alone until then.
    Unlabelled,
    /// Another cluster's. It is left alone.
    Other,
}

/// The unmanaged sandboxes of each agent; cheap to clone. An agent without any has an empty list. An agent that has not
/// sent an inventory yet has no entry.
pub type UnknownByAgent = imbl::OrdMap<AgentId, Arc<[UnknownSandbox]>>;

/// A sandbox that an agent has, and that is not in the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownSandbox {
    /// The agent that has it.
    pub agent: AgentId,
    /// Its id on the agent.
    pub id: SandboxId,
    /// Its generation on the agent.
    pub generation: Generation,
    /// Which cluster's label it has.
    pub origin: Origin,
    /// Its spec and labels, if it may be adopted.
    pub adoptable: Option<Box<Adoptable>>,
}

/// The description of an adoptable sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoptable {
    /// Its spec, as its agent reports it. Its name is its id.
    pub spec: SandboxSpec,
    /// Its labels.
    pub labels: Labels,
}

impl State {
    /// Whether an agent's sandbox is missing from the state. The id alone is not enough: a backup may have an older
    /// generation, and two machines may each run an unlabelled sandbox with the same name.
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
