//! What the agent keeps beyond its assignments: cached copies, checkpoint images and ready pools.

use std::collections::BTreeSet;

use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1::CopyAction;
use sandkeeper_store::CheckpointRef;

use super::state::{LocalCopy, Plan, State};
use crate::image_id::{image_id, image_of, is_image_of};
use crate::record::reference;
use crate::step::{Download, ImageRename, Key, Source, Step, Verify};

/// Cached copies are evicted while the agent has more copies than this.
pub(super) const MAX_COPIES: usize = 768;

impl Plan {
    /// How many clones of a checkpoint the ready pools want. Several snapshots can name one checkpoint.
    pub(super) fn wanted_clones(&self, image: &str) -> usize {
        let pools =
            self.pools.iter().filter(|pool| pool.checkpoint.as_ref().is_some_and(|c| is_image_of(image, c)));
        pools.map(|pool| pool.clones as usize).sum()
    }
}

impl State {
    pub(super) fn pool_steps(&self, plan: &Plan) -> impl Iterator<Item = Step> {
        let checkpoints = plan.pools.iter().filter_map(|pool| pool.checkpoint.as_ref());
        let images = checkpoints.map(|checkpoint| (checkpoint, image_of(checkpoint)));
        images.filter_map(|(checkpoint, image)| match self.images.get(&image) {
            None => Some(Step::Download(Download {
                namespace: None,
                checkpoint: reference(checkpoint),
                base: None,
                headroom: Some(self.unallocated_bytes(plan)),
            })),
            Some(clones) => (clones.len() < plan.wanted_clones(&image)).then_some(Step::Prepare(image)),
        })
    }

    /// The bytes by which the pinned volumes can still grow on the disk.
    fn unallocated_bytes(&self, plan: &Plan) -> u64 {
        let unallocated = plan.assignments.values().map(|assignment| {
            let used =
                self.copy_for(assignment).map(|copy| copy.used_bytes.unwrap_or(copy.record.used_bytes));
            assignment.size_bytes.saturating_sub(used.unwrap_or(0))
        });
        unallocated.fold(0, u64::saturating_add)
    }

    /// Cancels the downloads that no sandbox waits for.
    pub(super) fn cancel_pool_downloads(&self) {
        for running in self.running.values() {
            if matches!(&running.step, Step::Download(download) if !self.is_awaited(download)) {
                running.cancel.cancel();
            }
        }
    }

    /// Cancels the verifications that read data. Quicker ones take their place.
    pub(super) fn cancel_data_reads(&self) {
        for running in self.running.values() {
            if matches!(&running.step, Step::Verify(verify) if verify.reads_data) {
                running.cancel.cancel();
            }
        }
    }

    pub(super) fn is_awaited(&self, download: &Download) -> bool {
        let mut heads = self.awaited().filter_map(|assignment| assignment.head.as_ref());
        let image = image_id(&download.checkpoint);
        heads.any(|head| is_image_of(&image, head))
    }

    /// Returns `deletion` if the store is known to have these checkpoints, or else the step that verifies them. `None`
    /// if one was found incomplete.
    fn verify_or_delete(
        &self,
        checkpoints: Vec<CheckpointRef>,
        reads_data: bool,
        deletion: Step,
    ) -> Option<Step> {
        // Disk pressure would evict a sandbox, whose files have no second copy at all.
        let verify = Verify { checkpoints, reads_data: reads_data && !self.shortfall.is_urgent() };
        if verify.checkpoints.is_empty()
            || self.verified.contains_key(&verify.id())
            || planted(Bug::StoreNotChecked)
        {
            return Some(deletion);
        }
        let is_damaged =
            self.failures.get(&Key::Verify(verify.id())).is_some_and(|failure| failure.is_damage);
        (!is_damaged).then_some(Step::Verify(verify))
    }

    /// The next step towards deleting a copy that is cached or obsolete.
    pub(super) fn removal(&self, plan: &Plan, copy: &LocalCopy) -> Option<Step> {
        let reads_data = copy.has_repaired || plan.order_for(copy) == Some(CopyAction::Cache);
        let step = self.verify_or_delete(
            plan.dependents(&copy.record),
            reads_data,
            Step::Remove(copy.record.clone()),
        );
        step.filter(|_| !self.helps_start(plan, &copy.record))
    }

    /// Removes the least recently attached cached copies until the rest fit.
    pub(super) fn cache_evictions(&self, plan: &Plan) -> Vec<Step> {
        let cached = self.copies.values().filter(|copy| plan.order_for(copy) == Some(CopyAction::Cache));
        let mut cached: Vec<_> = cached.filter(|copy| copy.record.matches.is_some()).collect();
        cached.sort_by_key(|copy| copy.record.attachment);

        let pinned = plan.assignments.values().map(|assignment| assignment.size_bytes);
        let bytes =
            pinned.chain(cached.iter().map(|copy| copy.record.used_bytes)).fold(0, u64::saturating_add);
        let mut excess_bytes = bytes.saturating_sub(self.capacity).max(self.shortfall.bytes);
        let mut excess_copies = self.copies.len().saturating_sub(MAX_COPIES);
        let mut steps = Vec::new();
        for copy in cached {
            if excess_bytes == 0 && excess_copies == 0 {
                break;
            }
            if let Some(step) = self.removal(plan, copy) {
                excess_bytes = excess_bytes.saturating_sub(copy.record.used_bytes);
                excess_copies = excess_copies.saturating_sub(1);
                steps.push(step);
            }
        }
        steps
    }

    /// The checkpoints whose images are needed, apart from those of ready pools. The agent's own come first.
    fn checkpoints_in_use(&self, plan: &Plan) -> Vec<CheckpointRef> {
        let matched = self.copies.values().filter_map(|copy| copy.record.matches.clone());
        let offered = self.copies.values().filter_map(|copy| copy.finished.as_ref()?.checkpoint.as_ref());
        let heads = plan.assignments.values().filter_map(|assignment| assignment.head.as_ref());
        let damaged = plan.repairs.iter().filter_map(|order| order.checkpoint.as_ref());
        matched.chain(offered.chain(heads).chain(damaged).map(reference)).collect()
    }

    /// Takes over the needed images of release 0.2.0. This precedes all other steps, which would not find them.
    pub(super) fn image_renames(&self) -> Option<Step> {
        let plan = self.plan.as_ref().filter(|_| self.is_open && self.is_review())?;
        let mut needed = self.checkpoints_in_use(plan);
        needed.extend(plan.pools.iter().filter_map(|pool| pool.checkpoint.as_ref()).map(reference));
        needed.retain(|found| self.images.contains_key(&found.digest) && found.target().is_some());
        let renames =
            needed.iter().map(|found| ImageRename { digest: found.digest.clone(), id: image_id(found) });
        (!needed.is_empty()).then(|| Step::Rename(renames.collect()))
    }

    /// Deletes the checkpoint images that nothing refers to. While the disk is short of space and no cached copy is
    /// left to evict, it also deletes the images of ready pools, one at a time.
    pub(super) fn image_evictions(&self, plan: &Plan) -> Vec<Step> {
        let mut needed: BTreeSet<_> = self.checkpoints_in_use(plan).iter().map(image_id).collect();
        if self.shortfall.bytes == 0 {
            needed.extend(self.copies.values().filter_map(|copy| copy.origin.clone()));
        }
        needed.extend(self.running.values().filter_map(|running| match &running.step {
            Step::Create(_, Source::Image(image)) => Some(image.clone()),
            _ => None,
        }));
        let pools: Vec<_> = plan.pools.iter().filter_map(|pool| pool.checkpoint.as_ref()).collect();
        let is_evicting = self.running.values().any(|running| matches!(running.step, Step::Evict(_)));
        let mut steps = Vec::new();
        if self.shortfall.bytes > 0 && !is_evicting && self.cache_evictions(plan).is_empty() {
            let mut spare = pools.iter().filter(|pool| {
                self.images.contains_key(&image_of(pool)) && !needed.contains(&image_of(pool))
            });
            steps.extend(spare.find_map(|pool| {
                self.verify_or_delete(vec![reference(pool)], true, Step::Evict(image_of(pool)))
            }));
        }
        needed.extend(pools.into_iter().map(image_of));
        steps.extend(self.images.keys().filter(|image| !needed.contains(*image)).cloned().map(Step::Evict));
        steps
    }
}
