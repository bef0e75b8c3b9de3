//! Tracks an agent's sandboxes that the state does not know, so that operators can list and adopt them.

use std::collections::BTreeSet;

use sandkeeper_statemachine::{Origin, SandboxId, State, UnknownSandbox};

use super::Worker;
use crate::applier::reconcile::{Actual, AgentView};
use crate::decider::ReporterId;

/// The most unknown sandboxes listed per agent, which covers all slots of a typical agent. Further ones are handled the
/// same way, and are listed once others are gone.
const MAX_KEPT: usize = 4_096;

/// The unknown sandboxes, and whether they have changed since they were last published.
#[derive(Default)]
pub(super) struct Unknown {
    ids: BTreeSet<SandboxId>,
    unpublished: bool,
}

impl Unknown {
    /// The set after a new inventory. Even an empty set is published, so that clients can tell it from a missing one.
    pub(super) fn for_new_inventory() -> Self {
        Self { ids: BTreeSet::new(), unpublished: true }
    }

    /// How many there are. Each change publishes all of them.
    pub(super) fn count(&self) -> usize {
        self.ids.len()
    }
}

impl Worker {
    /// Updates the set after a sandbox was reconciled.
    pub(super) fn note_unknown(&mut self, state: &State, id: &SandboxId) {
        let Some(view) = &self.view else { return };
        let agent = &self.session.spec.agent_id;
        let unknown = describe(view, id)
            .is_some_and(|(generation, origin)| state.is_unknown(agent, id, generation, origin));
        let changed = if unknown {
            self.unknown.ids.len() < MAX_KEPT && self.unknown.ids.insert(id.clone())
        } else {
            self.unknown.ids.remove(id)
        };
        self.unknown.unpublished |= changed;
    }

    /// Publishes the unknown sandboxes if they have changed.
    pub(super) fn publish_unknown(&mut self) {
        let Some(view) = self.view.as_ref().filter(|_| self.unknown.unpublished) else { return };
        self.unknown.unpublished = false;
        let agent = &self.session.spec.agent_id;
        let unknown = self.unknown.ids.iter().filter_map(|id| {
            let (generation, origin) = describe(view, id)?;
            let adoptable = view.strangers.get(id).and_then(|unmanaged| unmanaged.adoptable.clone());
            Some(UnknownSandbox { agent: agent.clone(), id: id.clone(), generation, origin, adoptable })
        });
        self.knowledge.set_unknown(agent, self.reporter(), unknown.collect());
    }

    /// Discards the agent's reports, which are now stale.
    pub(super) fn forget_unknown(&self) {
        self.knowledge.forget_unknown(&self.session.spec.agent_id, self.reporter());
    }

    fn reporter(&self) -> ReporterId {
        (self.session.number, self.term)
    }
}

impl Drop for Worker {
    /// The next leader or session collects new reports.
    fn drop(&mut self) {
        self.forget_unknown();
    }
}

fn describe(view: &AgentView, id: &SandboxId) -> Option<(u64, Origin)> {
    let unmanaged = view.strangers.get(id).map(|unmanaged| (unmanaged.generation, unmanaged.origin));
    let ours = || match view.actual.get(id)? {
        (_, Actual::Stopping) => None,
        (generation, _) => Some((*generation, Origin::Ours)),
    };
    unmanaged.or_else(ours)
}
