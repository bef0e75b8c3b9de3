//! What a worker receives: its agent's inventories, reports and refusals.

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{AgentId, ReportedState, SandboxId};
use tracing::{debug, info, warn};

use super::Worker;
use super::activity::{Activity, SuspensionTerms};
use super::progress::Progress;
use super::sending::SentSettings;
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
            Message::Reports(reports) if reports.term == self.term => {
                let Some(view) = &mut self.view else { return };
                view.processed = view.processed.max(reports.processed_sequence);
                let agent = &self.session.spec.agent_id;
                let ids: Vec<_> = reports
                    .reports
                    .iter()
                    .filter_map(|report| {
                        note(view, &mut self.progress, &mut self.activity, agent, report, replica)
                    })
                    .collect();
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

    fn hear_inventory(&mut self, inventory: v1::Inventory, replica: &Replica) {
        let older = self.asked.is_none_or(|asked| inventory.processed_sequence < asked);
        if older && !planted(Bug::OldInventoryAsProof) {
            return; // It responds to an earlier request.
        }
        let newer = self.view.as_ref().is_some_and(|view| view.is_newer_than(inventory.processed_sequence));
        if newer && !planted(Bug::OldInventoryAsProof) {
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
        let mut view = AgentView { processed: inventory.processed_sequence, ..AgentView::default() };
        if let Some(known) = self.view.take() {
            view.sent = known.sent;
        }
        self.activity = Activity::default();
        for report in std::mem::take(&mut self.parts) {
            // The settings of a sandbox without an expiry are known exactly. All others are sent again.
            if let Some(id) = note(
                &mut view,
                &mut self.progress,
                &mut self.activity,
                &self.session.spec.agent_id,
                &report,
                replica,
            ) && !report.expires
            {
                let settings = SentSettings {
                    generation: report.generation,
                    expire_time: None,
                    lease: report.lease,
                    suspension: SuspensionTerms::reported(&report),
                    keep_probing: report.keeps_probing,
                    egress_digest: report.egress_digest,
                    resources: report.resources.filter(|_| self.can_resize()),
                };
                self.settings.entry(id).or_insert(settings);
            }
        }
        debug!(agent = %self.session.spec.agent_id, sandboxes = view.actual.len(), "inventory");
        self.view = Some(view);
        self.unknown = Unknown::of_new_inventory();
        self.turn = Turn::None;
        self.reconcile_all(&replica.state());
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
}

/// Records a report in the view. Returns the sandbox's id, unless the report is invalid.
fn note(
    view: &mut AgentView,
    progress: &mut Progress,
    activity: &mut Activity,
    agent: &AgentId,
    report: &v1::SandboxReport,
    replica: &Replica,
) -> Option<SandboxId> {
    match wire::heard(report) {
        Ok((id, heard)) => {
            progress.hear(agent, &id, report, replica);
            view.note(&id, report.generation, heard);
            if view.actual.get(&id).is_none_or(|(generation, _)| *generation == report.generation) {
                activity.hear(&id, report);
            }
            Some(id)
        }
        Err(error) => {
            warn!(%error, "invalid report from an agent");
            None
        }
    }
}
