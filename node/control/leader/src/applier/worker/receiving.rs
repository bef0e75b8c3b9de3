//! What a worker receives: its agent's inventories, reports and refusals.

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{ReportedState, SandboxId};
use tracing::{debug, info, warn};

use super::Worker;
use super::activity::{Activity, SuspensionTerms};
use super::sending::SentSettings;
use super::steady::SteadySet;
use super::turn::Turn;
use super::unknown::Unknown;
use crate::applier::reconcile::AgentView;
use crate::applier::wire;

impl Worker {
    /// Handles a message from the agent. Messages for other terms are ignored.
    pub fn hear(&mut self, body: v1::agent_message::Body, replica: &Replica) {
        use v1::agent_message::Body as Message;
        match body {
            Message::Inventory(inventory) if inventory.term == self.term => {
                self.hear_inventory(inventory, replica);
            }
            Message::InventorySummary(summary) if summary.term == self.term => {
                self.hear_summary(&summary, replica)
            }
            Message::Reports(reports) if reports.term == self.term => {
                let Some(view) = &mut self.view else { return };
                view.processed = view.processed.max(reports.processed_sequence);
                let ids: Vec<_> =
                    reports.reports.iter().filter_map(|report| self.note(report, replica)).collect();
                self.with_state(replica, ids.len(), |worker, state| worker.reconcile(state, ids));
            }
            Message::VolumeInventory(inventory) if inventory.term == self.term => {
                self.hear_volume_inventory(inventory, replica);
            }
            Message::Refusal(refusal) if refusal.term == self.term => self.hear_refusal(&refusal, replica),
            Message::Refusal(refusal) => {
                debug!(agent = %self.session.spec.agent_id, reason = %refusal.reason, "ignoring a refusal from \
                     another term");
            }
            _ => {}
        }
    }

    /// Whether an inventory or a summary responds to an earlier request, or is older than the view.
    pub(super) fn is_stale(&self, processed: u64) -> bool {
        let is_stale = self.asked.is_none_or(|asked| processed < asked)
            || self.view.as_ref().is_some_and(|view| view.is_newer_than(processed));
        is_stale && !planted(Bug::OldInventoryAsProof)
    }

    fn hear_inventory(&mut self, inventory: v1::Inventory, replica: &Replica) {
        if self.is_stale(inventory.processed_sequence) {
            debug!(agent = %self.session.spec.agent_id, "ignoring a stale inventory");
            return;
        }
        if inventory.part == 0 {
            self.parts.clear();
        }
        self.parts.extend(inventory.sandboxes);
        if !inventory.last {
            return;
        }
        let reports = std::mem::take(&mut self.parts);
        debug!(agent = %self.session.spec.agent_id, sandboxes = reports.len(), "inventory");
        self.begin_view(inventory.processed_sequence, &reports, SteadySet::default(), replica);
        if let Some(state) = self.own_state(replica) {
            self.reconcile_all(&state);
        }
    }

    /// Replaces the view. The agent has the sandboxes in `reports` and in `steady`, and no others.
    pub(super) fn begin_view(
        &mut self,
        processed: u64,
        reports: &[v1::SandboxReport],
        steady: SteadySet,
        replica: &Replica,
    ) {
        let sent = self.view.take().map_or_default(|known| known.sent);
        self.view = Some(AgentView { processed, sent, ..AgentView::default() });
        self.steady = steady;
        self.activity = Activity::default();
        for report in reports {
            // The settings of a sandbox without an expiry are known exactly. All others are sent again.
            if let Some(id) = self.note(report, replica)
                && !report.expires
            {
                let settings = SentSettings {
                    generation: report.generation,
                    expire_time: None,
                    lease: report.lease,
                    suspension: SuspensionTerms::reported(report),
                    keep_probing: report.keeps_probing,
                    egress_digest: report.egress_digest,
                    resources: report.resources.filter(|_| self.can_resize()),
                    reservation: report.reservation,
                };
                self.settings.entry(id).or_insert(settings);
            }
        }
        self.expectation = None;
        self.unknown = Unknown::for_new_inventory();
        self.turn = Turn::None;
        self.is_urgent = false;
    }

    fn hear_refusal(&mut self, refusal: &v1::Refusal, replica: &Replica) {
        let Some(view) = &mut self.view else { return };
        view.processed = view.processed.max(refusal.processed_sequence);
        let Ok(id) = refusal.sandbox_id.parse::<SandboxId>() else { return };
        let newest = view.sent.get(&id).is_some_and(|sent| sent.sequence == refusal.sequence);
        info!(agent = %self.session.spec.agent_id, %id, reason = %refusal.reason, "the agent refused a command");
        // Only a refusal of the newest command proves that nothing was started.
        if newest && refusal.kind() == v1::RefusalKind::Admission {
            let reason = refusal.reason.clone();
            self.report(&id, refusal.generation, ReportedState::AdmissionRefused { reason });
        } else {
            self.with_state(replica, 1, |worker, state| worker.reconcile(state, [id]));
        }
    }

    /// Records a report in the view. Returns the sandbox's id, unless the report is invalid.
    fn note(&mut self, report: &v1::SandboxReport, replica: &Replica) -> Option<SandboxId> {
        let (id, heard) = wire::decode_report(report)
            .inspect_err(|error| warn!(%error, "invalid report from an agent"))
            .ok()?;
        self.expand(&id);
        self.progress.hear(&self.session.spec.agent_id, &id, report, replica);
        let view = self.view.as_mut()?;
        view.note(&id, report.generation, heard);
        if view.actual.get(&id).is_none_or(|(generation, _)| *generation == report.generation) {
            self.activity.hear(&id, report);
        }
        Some(id)
    }
}
