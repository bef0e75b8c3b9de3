//! Derives an agent's metrics from the actions that change its table.

use std::collections::HashMap;
use std::sync::Arc;

use sandkeeper_agent_base::metrics::{self, Outcome, Snapshot, Source, Timer};
use sandkeeper_agent_base::table::{Phase, Table};
use sandkeeper_volumes::Volumes;

use crate::plan::{Action, State};

/// The event loop's side of the metrics. It counts as it goes, so that a scrape does not need the table.
pub(super) struct Meter {
    source: Arc<Source>,
    sandboxes: [u64; metrics::STATES.len()],
    /// The starts in progress, by sandbox id.
    starts: HashMap<String, Timer>,
}

impl Meter {
    pub(super) fn new(state: &State, volumes: Option<&Volumes>) -> Self {
        let mut sandboxes = [0; metrics::STATES.len()];
        for (_, sandbox) in state.table.iter() {
            sandboxes[state_index(&sandbox.phase)] += 1;
        }
        let meter = Self { source: Source::register(volumes), sandboxes, starts: HashMap::new() };
        meter.publish(state);
        meter
    }

    /// Counts `action`, which has not been applied to `table` yet.
    pub(super) fn observe(&mut self, table: &Table, action: &Action) {
        let (id, new) = match action {
            Action::Put(sandbox) => (&sandbox.order.spec.sandbox_id, Some(&sandbox.phase)),
            Action::Drop { sandbox_id } => (sandbox_id, None),
            Action::Create(order) => {
                self.starts.insert(order.spec.sandbox_id.clone(), Timer::start_of_sandbox());
                return;
            }
            _ => return,
        };
        let old = table.get(id).map(|sandbox| &sandbox.phase);
        if let Some(old) = old {
            self.sandboxes[state_index(old)] -= 1;
        }
        if let Some(new) = new {
            self.sandboxes[state_index(new)] += 1;
        }
        if let Some(outcome) = outcome_of_start(old, new)
            && let Some(timer) = self.starts.remove(id)
        {
            timer.finish(outcome);
        }
    }

    /// Makes the current values visible to scrapes.
    pub(super) fn publish(&self, state: &State) {
        self.source.publish(Snapshot {
            sessions: state.fence.sessions.values().filter(|session| session.welcomed).count() as u64,
            has_leader: state.fence.leader().is_some(),
            sandboxes: self.sandboxes,
            capacity: state.capacity,
            allocated: state.table.used(),
        });
    }
}

/// The position of a phase's label in [`metrics::STATES`].
fn state_index(phase: &Phase) -> usize {
    match phase {
        Phase::Creating { .. } | Phase::Probing => 0,
        Phase::Running => 1,
        Phase::Ending { .. } | Phase::Stopping { .. } => 2,
        Phase::Exited { .. } => 3,
        Phase::Failed(_) => 4,
    }
}

/// How a start ends if its sandbox goes from `old` to `new`. `None`: it goes on.
fn outcome_of_start(old: Option<&Phase>, new: Option<&Phase>) -> Option<Outcome> {
    Some(match new {
        Some(Phase::Creating { .. } | Phase::Probing) => return None,
        Some(Phase::Failed(failure)) if failure.elsewhere => Outcome::HostError,
        Some(Phase::Exited { .. }) if old == Some(&Phase::Probing) => Outcome::Failed,
        Some(Phase::Failed(_) | Phase::Ending { failure: Some(_) }) => Outcome::Failed,
        // The exit of a short program can arrive before the runtime reports its start.
        Some(Phase::Running | Phase::Exited { .. }) => Outcome::Ok,
        Some(Phase::Ending { failure: None } | Phase::Stopping { .. }) | None => Outcome::Cancelled,
    })
}
