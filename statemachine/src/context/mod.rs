//! What a decision may use beyond the replicated state.

pub(crate) mod unknown;

use imbl::{OrdMap, OrdSet};
use uuid::Uuid;

use crate::context::unknown::UnknownByAgent;
use crate::values::ids::{AgentId, Label, Revision, SandboxId, Timestamp};

/// Inputs that only the leader has: randomness, and unreplicated information about agents.
pub trait DecisionContext {
    /// A new random UUID (v4).
    fn new_uuid(&mut self) -> Uuid;

    /// The agents that are known to have an image.
    fn agents_with_image(&self, _image: &str) -> Option<&[AgentId]> {
        None
    }

    /// The sandboxes that agents run but the state lacks. Omits agents that have not sent an inventory yet.
    fn unknown(&self) -> UnknownByAgent {
        UnknownByAgent::new()
    }

    /// The placement strategy.
    fn strategy(&self) -> Placement {
        Placement::default()
    }

    /// Whether an agent has a session with the leader. The state learns of a loss only seconds later.
    fn is_connected(&self, _agent: &AgentId) -> bool {
        true
    }

    /// Whether an agent is connected, and its heartbeats are on time. A machine that dies closes no connection.
    fn is_responsive(&self, agent: &AgentId) -> bool {
        self.is_connected(agent)
    }

    /// Whether an agent is overcommitted, and reports a high real use of CPU or memory. Placement prefers other agents.
    fn is_busy(&self, _agent: &AgentId) -> bool {
        false
    }

    /// What a starting sandbox is waiting for, according to its agent.
    fn progress_of(&self, _sandbox: &SandboxId) -> Option<String> {
        None
    }

    /// Whether volumes can move from an agent through the volume store now.
    fn store_status(&self, _agent: &AgentId) -> StoreStatus {
        StoreStatus::Available
    }

    /// The result of an agent's own check of the volume store. It is asked only for agents that declare such checks.
    fn store_access(&self, _agent: &AgentId) -> StoreStatus {
        StoreStatus::Available
    }

    /// Whether an agent has prepared clones of a volume snapshot.
    fn has_clones(&self, _agent: &AgentId, _snapshot: Uuid) -> bool {
        false
    }

    /// What [`Self::keep_reservations`] was last given.
    fn reservations(&self) -> Option<&Reservations> {
        None
    }

    /// Keeps the reservations for later decisions. Without this, only other moves respect them.
    fn keep_reservations(&mut self, _reservations: Reservations) {}
}

/// The capacity that agents keep for sandboxes that are moving or waiting. Cheap to clone.
///
/// An entry counts only while the state shows its sandbox as such, and the leader adds the missing ones. The list
/// therefore needs no replication.
#[derive(Clone, Debug, Default)]
pub struct Reservations {
    /// The sandboxes that drains have stopped, by their destination.
    pub(crate) moves: OrdMap<AgentId, OrdSet<SandboxId>>,
    /// The current or last hold of each pool.
    pub(crate) holds: OrdMap<Label, Hold>,
}

/// An agent keeps its freed capacity for a large sandbox. See `decide/scheduling/holds.rs`.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub agent: AgentId,
    pub sandbox: SandboxId,
    pub namespace: Label,
    /// The sandbox's place in the queue.
    pub queued: Revision,
    pub since: Timestamp,
    /// When it was last seen in force.
    pub seen: Timestamp,
    /// When it ends at the latest. None: it has ended.
    pub until: Option<Timestamp>,
}

impl Reservations {
    pub(crate) fn add(&mut self, agent: AgentId, sandbox: SandboxId) {
        self.moves.entry(agent).or_default().insert(sandbox);
    }

    pub(crate) fn remove(&mut self, agent: &AgentId, sandbox: &SandboxId) {
        if let Some(sandboxes) = self.moves.get_mut(agent) {
            sandboxes.remove(sandbox);
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.moves.values().map(OrdSet::len).sum()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&AgentId, &SandboxId)> {
        self.moves.iter().flat_map(|(agent, sandboxes)| sandboxes.iter().map(move |sandbox| (agent, sandbox)))
    }
}

/// What the leader knows about the volume store, for one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreStatus {
    /// The last check has succeeded, and no outage is reported.
    #[default]
    Available,
    /// The leader has no recent result.
    Unchecked,
    /// The error of the leader or the agent.
    Unavailable(String),
}

/// How to choose among the agents that have the image, or else among all agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// The least loaded by slots, CPU or memory, with ties broken by name. This limits the impact of losing an agent.
    #[default]
    Spread,
    /// The most loaded that still has capacity. This leaves other agents empty, so that they can be shut down.
    Binpack,
}
