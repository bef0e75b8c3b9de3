//! Submits the reports that follow from an inventory in turns ([`Turns`](crate::sessions::Turns)).
//!
//! When many agents return from a partition or a reboot, each of their sandboxes needs a report. Together those would fill the
//! decider's queue. A sandbox in the backlog is still reconciled at once if an event or a report concerns it.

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

    pub(super) fn turn(&self) -> Option<Arc<OwnedSemaphorePermit>> {
        self.turn.clone()
    }
}

impl Worker {
    /// Reconciles all volumes, and these sandboxes. Reports that no caller waits for go into the backlog.
    pub(super) fn reconcile_in_bulk(&mut self, state: &State, mut ids: BTreeSet<SandboxId>) {
        self.mark_volumes(DirtyVolumes::All);
        self.sync_volumes(state);
        ids.retain(|id| {
            if self.is_still_steady(state, id) {
                return false;
            }
            self.expand(id);
            let can_wait = self.has_unawaited_report(state, id);
            if can_wait {
                self.note_unknown(state, id);
                self.backlog.ids.insert(id.clone());
            }
            !can_wait
        });
        self.reconcile(state, ids);
        self.queue_backlog();
    }

    fn has_unawaited_report(&self, state: &State, id: &SandboxId) -> bool {
        let (Some(sandbox), Some(view)) = (state.sandbox(id), &self.view) else { return false };
        let steps = || reconcile(state, &self.session.spec.agent_id, view, id);
        matches!(sandbox.status.phase, Phase::Running | Phase::Lost)
            && matches!(steps()[..], [Step::Report(..)])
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
