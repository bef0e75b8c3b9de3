//! What a decision may use beyond the replicated state.

use uuid::Uuid;

use crate::ids::{AgentId, SandboxId};
use crate::unknown::UnknownByAgent;

/// What only the leader has: randomness, and what it knows of the agents beyond the state.
pub trait DecisionContext {
    /// A new random UUID (v4).
    fn new_uuid(&mut self) -> Uuid;

    /// The agents that have an image, as far as it is known.
    fn agents_with_image(&self, _image: &str) -> Option<&[AgentId]> {
        None
    }

    /// What agents run and the state does not know. An agent that has not said yet what it runs is not in it.
    fn unknown(&self) -> UnknownByAgent {
        UnknownByAgent::new()
    }

    /// Which of the agents that fit gets a sandbox.
    fn strategy(&self) -> Placement {
        Placement::default()
    }

    /// Whether an agent has a session with the leader. The state learns of a loss only seconds later.
    fn is_connected(&self, _agent: &AgentId) -> bool {
        true
    }

    /// What the start of a sandbox waits for, as its agent says.
    fn progress_of(&self, _sandbox: &SandboxId) -> Option<String> {
        None
    }

    /// Whether volumes can move from an agent through the volume store now.
    fn store_status(&self, _agent: &AgentId) -> StoreStatus {
        StoreStatus::Available
    }
}

/// What the leader knows about the volume store, for the drain of one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreStatus {
    /// The leader has just reached the store, and the agent reports no outage.
    #[default]
    Available,
    /// The leader has no recent result.
    Unchecked,
    /// The error of the leader or the agent.
    Unavailable(String),
}

/// Which of the agents that have the image, or of all, gets the next sandbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// The least loaded by slots, CPU or memory, ties by name: what an agent's death takes away is little.
    #[default]
    Spread,
    /// The most loaded that still has room: agents become empty, and can be sent home.
    Binpack,
}
