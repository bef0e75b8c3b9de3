//! Submits the reports that follow from an inventory in turns ([`Turns`](crate::sessions::Turns)).
//!
//! When many agents return from a partition or a reboot, each of their sandboxes needs a report. Together those would fill the
//! decider's queue. Only the report waits: a sandbox in the backlog gets its changed settings, or a terminate, at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_statemachine::{Phase, SandboxId, State};
use tokio::sync::OwnedSemaphorePermit;

use super::{Finished, Worker};
use crate::applier::reconcile::{Step, reconcile};
use crate::sessions::{DirtyVolumes, REPORTS_PER_TURN};

/// The sandboxes whose reports wait for a turn.
#[derive(Default)]
pub(super) struct Backlog {
    ids: BTreeSet<SandboxId>,
    is_queued: bool,
    /// Set while a turn's reports are submitted. Each keeps it until it is decided.
    turn: Option<Arc<OwnedSemaphorePermit>>,
}

impl Backlog {
    pub(super) fn clear(&mut self) {
        self.ids.clear();
    }

    /// Whether these steps are a report that waits for its turn.
    pub(super) fn holds_back(&self, state: &State, id: &SandboxId, steps: &[Step]) -> bool {
        self.ids.contains(id) && is_unawaited_report(state, id, steps)
    }

    pub(super) fn turn(&self) -> Option<Arc<OwnedSemaphorePermit>> {
        self.turn.clone()
    }
}

fn is_unawaited_report(state: &State, id: &SandboxId, steps: &[Step]) -> bool {
    matches!(steps, [Step::Report(..)])
        && state.sandbox(id).is_some_and(|sandbox| {
            matches!(sandbox.status.phase, Phase::Running | Phase::Lost)
                && !sandbox.status.is_lost_while_starting()
        })
}

impl Worker {
    /// Reconciles all volumes, and these sandboxes. Reports that no caller waits for go into the backlog.
    pub(super) fn reconcile_in_bulk(&mut self, state: &State, mut ids: BTreeSet<SandboxId>) {
        self.mark_volumes(DirtyVolumes::All);
        self.sync_volumes(state);
        ids.retain(|id| !self.is_still_steady(state, id));
        for id in &ids {
            self.expand(id);
            let Some(view) = &self.view else { return };
            if is_unawaited_report(state, id, &reconcile(state, &self.session.spec.agent_id, view, id)) {
                self.backlog.ids.insert(id.clone());
            }
        }
        self.reconcile(state, ids);
        self.queue_backlog();
    }

    fn queue_backlog(&mut self) {
        let count = self.backlog.ids.len().min(REPORTS_PER_TURN);
        if count > 0 && !self.backlog.is_queued {
            mark(Mark::ReportsWaitedForTurn);
            self.backlog.is_queued = true;
            let turns = self.turns.clone();
            self.begin_task(async move { Finished::ReportTurn(turns.take_for_reports(count).await) });
        }
    }

    /// Reconciles as many sandboxes of the backlog as the turn allows.
    pub(super) fn begin_report_turn(&mut self, permit: OwnedSemaphorePermit, replica: &Replica) {
        let ids: Vec<_> = (0..permit.num_permits()).map_while(|_| self.backlog.ids.pop_first()).collect();
        self.backlog.turn = Some(Arc::new(permit));
        self.with_state(replica, ids.len(), |worker, state| worker.reconcile(state, ids));
        self.backlog.turn = None;
        self.backlog.is_queued = false;
        self.queue_backlog();
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Actor, Command, ReportedState};
    use test_lives::world::{World, agent, incarnation};

    use super::*;

    #[test]
    fn only_a_report_that_no_caller_waits_for_is_held_back() {
        let runs = ReportedState::Running { endpoints: Vec::new(), lease_revision: 0 };
        let mut world = World::with_agent();
        let ids = ["lost", "starting", "terminating"].map(|name| world.create_strong(name).0);
        let [lost, _, terminating] = &ids;
        world.report(lost, runs.clone());
        world.terminate(terminating);
        world.run(Command::LoseAgent { agent: agent(), incarnation: incarnation() }, Actor::Leader);
        let backlog = Backlog { ids: ids.clone().into(), ..Backlog::default() };
        let report = [Step::Report(1, runs)];
        assert_eq!(
            ids.each_ref().map(|id| backlog.holds_back(&world.state, id, &report)),
            [true, false, false]
        );
        assert!(!backlog.holds_back(&world.state, lost, &[Step::Terminate(1)]));
        assert!(!Backlog::default().holds_back(&world.state, lost, &report), "its turn has come");
    }
}
