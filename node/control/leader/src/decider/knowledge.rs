//! What only the leader knows: which agents are connected or busy and have which images, which unknown sandboxes they run, what
//! starting sandboxes wait for, whether the volume store is available, and which capacity drains have reserved.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use parking_lot::RwLock;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{
    AgentId, DecisionContext, Placement, Reservations, SandboxId, StoreStatus, UnknownByAgent, UnknownSandbox,
};
use uuid::Uuid;

use super::images::Images;
use super::reporter::ReporterId;
use super::store_health::{StoreHealth, StoreReport};

/// What the leader knows beyond the state. Sessions write it, and the decider reads it once per batch. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LeaderKnowledge {
    images: Arc<RwLock<Images>>,
    unknown: Arc<RwLock<Unknown>>,
    progress: Arc<RwLock<OrdMap<SandboxId, String>>>,
    connected: Arc<RwLock<OrdMap<AgentId, ReporterId>>>,
    /// The connected agents whose heartbeats are overdue.
    late: Arc<RwLock<OrdSet<AgentId>>>,
    /// The connected agents that report a high use of CPU or memory.
    busy: Arc<RwLock<OrdSet<AgentId>>>,
    store: Arc<RwLock<StoreHealth>>,
    reservations: Arc<RwLock<Reservations>>,
    strategy: Placement,
}

/// Sandboxes that agents run and the state does not know, and who reported them.
#[derive(Debug, Default)]
struct Unknown {
    sandboxes: UnknownByAgent,
    reported_by: BTreeMap<AgentId, ReporterId>,
}

impl LeaderKnowledge {
    /// Empty knowledge, with a placement strategy.
    pub fn new(strategy: Placement) -> Self {
        Self { strategy, ..Self::default() }
    }

    /// Replaces the unknown sandboxes of an agent.
    pub fn set_unknown(&self, agent: &AgentId, reporter: ReporterId, sandboxes: Vec<UnknownSandbox>) {
        let mut unknown = self.unknown.write();
        unknown.sandboxes.insert(agent.clone(), sandboxes.into());
        unknown.reported_by.insert(agent.clone(), reporter);
    }

    /// Forgets the unknown sandboxes of an agent, unless a newer worker has reported them.
    pub fn forget_unknown(&self, agent: &AgentId, reporter: ReporterId) {
        let mut unknown = self.unknown.write();
        if unknown.reported_by.get(agent) == Some(&reporter) {
            unknown.reported_by.remove(agent);
            unknown.sandboxes.remove(agent);
        }
    }

    /// Records that an agent has a session with this node.
    pub fn connect(&self, agent: &AgentId, reporter: ReporterId) {
        let mut connected = self.connected.write();
        connected.insert(agent.clone(), reporter);
        self.late.write().remove(agent);
        self.busy.write().remove(agent);
    }

    /// Records whether an agent's heartbeats are overdue, unless it has a newer session.
    pub fn set_late(&self, agent: &AgentId, reporter: ReporterId, is_late: bool) {
        self.set_member(&self.late, agent, reporter, is_late);
    }

    /// Records whether an agent is busy, unless it has a newer session.
    pub fn set_busy(&self, agent: &AgentId, reporter: ReporterId, is_busy: bool) {
        self.set_member(&self.busy, agent, reporter, is_busy);
    }

    fn set_member(
        &self,
        set: &RwLock<OrdSet<AgentId>>,
        agent: &AgentId,
        reporter: ReporterId,
        is_member: bool,
    ) {
        let connected = self.connected.read();
        if connected.get(agent) != Some(&reporter) {
            return;
        }
        if is_member {
            set.write().insert(agent.clone());
        } else {
            set.write().remove(agent);
        }
    }

    /// Records the end of a session, unless the agent has a newer one.
    pub fn disconnect(&self, agent: &AgentId, reporter: ReporterId) {
        let mut connected = self.connected.write();
        if connected.get(agent) == Some(&reporter) {
            connected.remove(agent);
            self.late.write().remove(agent);
            self.busy.write().remove(agent);
            self.store.write().set_report(agent, None);
        }
    }

    /// Records the result of this node's check of the volume store. `Unchecked`: it has stopped checking.
    pub(crate) fn set_store_check(&self, status: StoreStatus) {
        self.store.write().set_check(status);
    }

    /// Records what an agent reports about the volume store, unless the agent has a newer session.
    pub fn set_store_report(&self, agent: &AgentId, reporter: ReporterId, report: StoreReport) {
        let connected = self.connected.read();
        if connected.get(agent) == Some(&reporter) {
            self.store.write().set_report(agent, Some(report));
        }
    }

    /// Replaces the images of an agent.
    pub fn set_images(&self, agent: &AgentId, reporter: ReporterId, images: Vec<String>) {
        self.images.write().set(agent, reporter, images);
    }

    /// Forgets the images of an agent, unless a newer session has reported them.
    pub fn forget_images(&self, agent: &AgentId, reporter: ReporterId) {
        self.images.write().forget(agent, reporter);
    }

    /// Records what a starting sandbox waits for. `None` if it is not starting, or nothing is known.
    pub fn set_progress(&self, sandbox: &SandboxId, waits_for: Option<String>) {
        let mut progress = self.progress.write();
        match waits_for {
            Some(waits_for) => progress.insert(sandbox.clone(), waits_for),
            None => progress.remove(sandbox),
        };
    }

    /// A snapshot for one batch.
    pub(crate) fn decision_context(&self) -> LeaderContext {
        let images = self.images.read();
        let unknown = self.unknown.read();
        let progress = self.progress.read();
        let connected = self.connected.read().clone();
        LeaderContext {
            images: images.clone(),
            unknown: unknown.sandboxes.clone(),
            progress: progress.clone(),
            connected,
            late: self.late.read().clone(),
            busy: self.busy.read().clone(),
            store: self.store.read().clone(),
            reservations: self.reservations.read().clone(),
            kept_reservations: Arc::clone(&self.reservations),
            strategy: self.strategy,
        }
    }
}

/// A copy of [`LeaderKnowledge`] that stays the same during one batch.
pub(crate) struct LeaderContext {
    images: Images,
    unknown: UnknownByAgent,
    progress: OrdMap<SandboxId, String>,
    connected: OrdMap<AgentId, ReporterId>,
    late: OrdSet<AgentId>,
    busy: OrdSet<AgentId>,
    store: StoreHealth,
    reservations: Reservations,
    /// Where the next batch finds them.
    kept_reservations: Arc<RwLock<Reservations>>,
    strategy: Placement,
}

impl DecisionContext for LeaderContext {
    fn new_uuid(&mut self) -> Uuid {
        Uuid::new_v4()
    }

    fn agents_with_image(&self, image: &str) -> Option<&[AgentId]> {
        self.images.agents_with(image)
    }

    fn unknown(&self) -> UnknownByAgent {
        self.unknown.clone()
    }

    fn strategy(&self) -> Placement {
        self.strategy
    }

    fn is_connected(&self, agent: &AgentId) -> bool {
        self.connected.contains_key(agent)
    }

    fn is_responsive(&self, agent: &AgentId) -> bool {
        planted(Bug::PlacedOnDeadAgent) || (self.is_connected(agent) && !self.late.contains(agent))
    }

    fn is_busy(&self, agent: &AgentId) -> bool {
        self.busy.contains(agent)
    }

    fn progress_of(&self, sandbox: &SandboxId) -> Option<String> {
        self.progress.get(sandbox).cloned()
    }

    fn store_status(&self, agent: &AgentId) -> StoreStatus {
        self.store.status(agent)
    }

    fn store_access(&self, agent: &AgentId) -> StoreStatus {
        self.store.access(agent)
    }

    fn has_clones(&self, agent: &AgentId, snapshot: Uuid) -> bool {
        self.store.has_clones(agent, snapshot)
    }

    fn reservations(&self) -> Option<&Reservations> {
        Some(&self.reservations)
    }

    fn keep_reservations(&mut self, reservations: Reservations) {
        self.kept_reservations.write().clone_from(&reservations);
        self.reservations = reservations;
    }
}

#[cfg(test)]
mod tests {
    use test_lives::world::agent;

    use super::*;

    #[test]
    fn an_agent_is_busy_only_as_its_current_session_reports() {
        let knowledge = LeaderKnowledge::default();
        let is_busy = || knowledge.decision_context().is_busy(&agent());
        let [older, newer] = [(1, 1), (1, 2)];
        knowledge.connect(&agent(), older);
        knowledge.set_busy(&agent(), older, true);
        assert!(is_busy());

        knowledge.connect(&agent(), newer);
        knowledge.set_busy(&agent(), older, true);
        assert!(!is_busy());

        knowledge.set_busy(&agent(), newer, true);
        knowledge.disconnect(&agent(), older);
        assert!(is_busy());
        knowledge.disconnect(&agent(), newer);
        assert!(!is_busy());
    }
}
