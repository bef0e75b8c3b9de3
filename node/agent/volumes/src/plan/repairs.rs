//! Repairs checkpoints from this agent's images, and keeps the damage that the leader has yet to record.

use std::time::{Duration, Instant};

use sandkeeper_proto::v1::{Checkpoint, DamageReport, RepairOffer, RepairOrder};

use super::state::{PendingDamage, PendingRepair, Plan, State};
use crate::image_id::image_of;
use crate::step::{Repair, Step};

/// A report ends after this long, even if the plan does not show it. Its checkpoint is then no longer in use.
const REPORT_FOR: Duration = Duration::from_secs(60);
/// A repair is made again if the leader has not recorded it after this long, because the store may have lost it too.
const OFFER_FOR: Duration = Duration::from_secs(300);
/// The most reports at a time. The leader's own check finds the rest.
const MAX_REPORTS: usize = 64;
/// The bound on the reason in a report.
const MAX_REASON_CHARS: usize = 400;

impl State {
    pub(super) fn report_damage(&mut self, checkpoint: &str, reason: &str, now: Instant) {
        if self.damage.len() < MAX_REPORTS {
            let reason = reason.chars().take(MAX_REASON_CHARS).collect();
            self.damage.insert(checkpoint.to_owned(), PendingDamage { reason, expires: now + REPORT_FOR });
        }
    }

    pub(super) fn damage_reports(&self) -> Vec<DamageReport> {
        let report = |(checkpoint, damage): (&String, &PendingDamage)| DamageReport {
            checkpoint: checkpoint.clone(),
            reason: damage.reason.clone(),
        };
        self.damage.iter().map(report).collect()
    }

    /// Drops the reports that the plan shows, and the offers that it no longer asks for.
    pub(super) fn drop_finished_repairs(&mut self) {
        let Some(plan) = &self.plan else { return };
        if self.damage.is_empty() && self.repaired.is_empty() {
            return;
        }
        let assignments = plan.assignments.values().filter(|assignment| !assignment.repair_id.is_empty());
        let known =
            assignments.map(|found| &found.head).chain(plan.repairs.iter().map(|order| &order.checkpoint));
        for checkpoint in known.flatten() {
            self.damage.remove(&checkpoint.name);
        }
        self.repaired
            .retain(|PendingRepair { offer, .. }| plan.repairs.iter().any(|order| fulfils(offer, order)));
    }

    pub(super) fn offer_repair(&mut self, repair: Repair, replacement: Option<Checkpoint>, now: Instant) {
        self.failures.retain(|_, failure| !failure.is_damage);
        for record in repair.copies {
            self.copies.entry(record.copy_id).and_modify(|copy| copy.has_repaired = true);
        }
        let repair_id = repair.order.repair_id;
        let checkpoint = repair.checkpoint.name;
        let offer = RepairOffer { repair_id, checkpoint, replacement };
        self.repaired.push(PendingRepair { offer, expires: now + OFFER_FOR });
    }

    pub(super) fn repair_steps(&self, plan: &Plan) -> impl Iterator<Item = Step> {
        let open = plan
            .repairs
            .iter()
            .filter(|order| !self.repaired.iter().any(|PendingRepair { offer, .. }| fulfils(offer, order)));
        open.filter_map(|order| {
            let checkpoint = order.checkpoint.clone()?;
            let listed = || order.copy_ids.iter().filter_map(|id| self.copies.get(&id.parse().ok()?));
            let heads = listed().filter_map(|copy| plan.assignment_of(&copy.record)?.head.as_ref());
            let images = [&checkpoint].into_iter().chain(heads).map(image_of);
            let images: Vec<_> = images.filter(|id| self.images.contains_key(id)).collect();
            let copies: Vec<_> = listed().map(|copy| copy.record.clone()).collect();
            (!images.is_empty() || !copies.is_empty())
                .then(|| Step::Repair(Box::new(Repair { order: order.clone(), checkpoint, images, copies })))
        })
    }
}

fn fulfils(offer: &RepairOffer, order: &RepairOrder) -> bool {
    offer.repair_id == order.repair_id
        && order.checkpoint.as_ref().is_some_and(|data| data.name == offer.checkpoint)
}
