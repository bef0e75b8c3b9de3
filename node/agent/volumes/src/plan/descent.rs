//! Finds the copies that do not descend from their volume's head, because the agent's disk has gone back in time.

use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use sandkeeper_proto::v1::VolumeAssignment;

use super::state::{LocalCopy, State};
use crate::image_id::image_of;
use crate::lineage::Lineage;
use crate::record::reference;

impl State {
    /// Advances the lineage of each assigned copy to its head, or marks the copy as stale.
    pub(super) fn check_descent(&mut self) {
        let Some(plan) = &self.plan else { return };
        for id in self.scoped_copy_ids() {
            let Some(copy) = self.copies.get_mut(&id).filter(|copy| !copy.record.is_stale) else { continue };
            let Some(assignment) = plan.assignment_of(&copy.record) else { continue };
            if copy.record.lineage.as_ref().is_some_and(|lineage| lineage.is_at(assignment)) {
                continue;
            }
            // An older release keeps no lineage, but it keeps the image of each head that it has uploaded.
            let has_image = assignment.head.as_ref().is_some_and(|head| {
                self.images.contains_key(&head.digest) || self.images.contains_key(&image_of(head))
            });
            if descends(copy, assignment, &plan.cluster_id) || has_image || planted(Bug::StaleCopyTrusted) {
                copy.record.lineage = Some(Lineage::at(assignment));
                copy.unsaved = true;
            } else if self.is_open {
                mark(Mark::StaleCopyFound);
                // Until the image directory is open, its images are unknown, and no step uses the copy.
                copy.record.is_stale = true;
                copy.unsaved = true;
            }
        }
    }
}

fn descends(copy: &LocalCopy, assignment: &VolumeAssignment, cluster_id: &str) -> bool {
    let record = &copy.record;
    // Every copy of a pin starts from the head of that time.
    let Some(head) = assignment.head.as_ref().filter(|head| head.time >= assignment.pin) else { return true };
    // A restored head is older than the images of an older release. A copy that is still mounted has not gone back.
    let is_from_backup = || {
        copy.mounted
            && reference(head).target().is_some_and(|target| target.cluster.to_string() != cluster_id)
    };
    record.matches_head(assignment)
        || record.lineage.as_ref().map_or_else(is_from_backup, |lineage| lineage.includes_head(assignment))
}
