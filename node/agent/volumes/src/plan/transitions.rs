//! How a new plan, and the start and the end of a step, change the state.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sandkeeper_proto::v1::{Checkpoint, VolumePlan};
use sandkeeper_store::Progress;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::state::{Clean, Failure, Finished, Grant, LocalCopy, Plan, Running, Scope, State};
use crate::disk_space::Shortfall;
use crate::error::MountError;
use crate::image_id::{image_id, image_of, is_image_of};
use crate::record::{Record, reference};
use crate::step::{
    Capture, FREEZE_TIMEOUT, Fault, Lane, Mounted, Outcome, Purpose, Snapshot, Source, Step, Upload,
};

const FIRST_RETRY: Duration = Duration::from_millis(100);
const MAX_RETRY: Duration = Duration::from_secs(5);
/// The delay before a ready pool tries again after it found a damaged checkpoint or too little space.
const POOL_RETRY: Duration = Duration::from_secs(60);
/// The delay before the agent reads a damaged checkpoint again, to repair it or to evict its copy.
const DAMAGE_RETRY: Duration = Duration::from_secs(3600);
/// How long a verification allows the eviction of a checkpoint's local data.
const VERIFIED_FOR: Duration = Duration::from_secs(2);

/// Whether the leader would still record an upload that was captured for `old`, given what a capture would be
/// for now. It records an upload from an earlier attachment, but does not unpin the volume for it.
fn is_current(old: &Purpose, now: &Purpose) -> bool {
    (&old.cluster_id, old.sequence, &old.parent, old.offer.is_some())
        == (&now.cluster_id, now.sequence, &now.parent, now.offer.is_some())
}

impl State {
    pub(crate) fn apply(&mut self, cluster_id: &str, mut plan: VolumePlan) {
        match (plan.changed.take(), Plan::new(cluster_id, plan), &mut self.plan) {
            (None, new, _) => {
                self.plan = Some(new);
                self.scope = Scope::All;
            }
            (Some(changed), new, Some(plan)) => {
                for volume_id in &changed.volume_ids {
                    self.scope.add(volume_id);
                    plan.assignments.remove(volume_id);
                    for id in self.copy_ids.get(volume_id).into_iter().flatten() {
                        plan.orders.remove(id);
                    }
                }
                plan.assignments.extend(new.assignments);
                plan.orders.extend(new.orders.into_iter().filter(|(id, _)| self.copies.contains_key(id)));
            }
            // A partial plan means nothing without the plan that it changes.
            (Some(_), _, None) => {}
        }
        self.drop_obsolete();
    }

    /// Invents the copies that the plan expects. A simulated manager has no disk to keep them across a restart.
    pub(crate) fn assume_expected_copies(&mut self, cluster_id: &str, plan: &VolumePlan, now: Instant) {
        for assignment in &plan.assignments {
            if assignment.copy_expected && self.copy_for(assignment).is_none() {
                let record = Record::new(cluster_id, assignment);
                self.insert_copy(LocalCopy::new(record, false, now));
            }
        }
    }

    pub(crate) fn stop(&mut self) {
        self.stopping = true;
        self.scope = Scope::All;
        self.drop_obsolete();
    }

    /// Drops the calls, offers, uploads and clones that the plan no longer wants.
    pub(super) fn drop_obsolete(&mut self) {
        self.check_descent();
        self.drop_finished_repairs();
        self.reject_waiters();
        let Some(plan) = &self.plan else { return };
        for id in self.scoped_copy_ids() {
            let Some(copy) = self.copies.get_mut(&id) else { continue };
            if plan.assignment_of(&copy.record).is_some() && copy.record.cluster_id != plan.cluster_id {
                copy.record.cluster_id.clone_from(&plan.cluster_id);
                copy.unsaved = true;
            }
            if copy.upload.is_none() && copy.finished.is_none() {
                continue;
            }
            let head = plan.assignment_of(&copy.record).and_then(|assignment| assignment.head.as_ref());
            let reported = copy.finished.as_ref().filter(|finished| finished.repaired);
            let reported = reported.and_then(|finished| finished.checkpoint.as_ref());
            if copy.record.repaired && reported.zip(head).is_some_and(|(own, head)| own.name == head.name) {
                copy.record.repaired = false;
                copy.unsaved = true;
            }
            let now = plan.purpose_for(copy).filter(|_| !self.stopping);
            // An upload that is not running gives way to a capture that also fulfils a newer request.
            let is_running = self.running.contains_key(&Lane::Upload(id));
            let keeps = |purpose: &Purpose, has_value: bool| {
                now.as_ref()
                    .is_some_and(|now| if has_value { is_current(purpose, now) } else { purpose == now })
            };
            copy.upload.take_if(|upload| !keeps(&upload.purpose, is_running));
            copy.finished.take_if(|finished| !keeps(&finished.purpose, finished.checkpoint.is_some()));
        }
        if self.is_review() {
            for (image, clones) in &mut self.images {
                clones.truncate(if self.stopping { 0 } else { plan.wanted_clones(image) });
            }
        }
        for running in self.running.values() {
            let is_wanted = match &running.step {
                Step::Upload(upload) => {
                    self.copies.get(&upload.record.copy_id).is_some_and(|c| c.upload.is_some())
                }
                Step::Download(download) => {
                    let image = image_id(&download.checkpoint);
                    let heads = self.awaited().map(|assignment| &assignment.head);
                    let mut wanted = heads.chain(plan.pools.iter().map(|pool| &pool.checkpoint)).flatten();
                    !self.stopping && wanted.any(|found| is_image_of(&image, found))
                }
                Step::Repair(repair) => {
                    !self.stopping
                        && plan.repairs.iter().any(|order| order.repair_id == repair.order.repair_id)
                }
                Step::Verify(_) => !self.stopping,
                _ => true,
            };
            if !is_wanted {
                running.cancel.cancel();
            }
        }
    }

    /// Marks a step as running. Returns `None` if an earlier step has taken what it needs.
    pub(super) fn start(&mut self, mut step: Step, now: Instant) -> Option<Running> {
        match &mut step {
            Step::Measure(_) => self.measured = now,
            Step::Create(_, Source::Copy(id)) => {
                let existed = self.remove_copy(*id);
                if !existed {
                    return None;
                }
            }
            Step::Create(record, source @ Source::Clone(_)) => {
                let image = image_id(record.matches.as_ref()?);
                *source = self.images.get_mut(&image)?.pop().map_or(Source::Image(image), Source::Clone);
            }
            Step::Mount(record) => {
                let copy = self.copies.get_mut(&record.copy_id)?;
                copy.record.matches = None;
                // The mark may be stored even if the step fails, and a later save must not clear it.
                copy.record.vm_written |= record.vm_written;
                copy.is_undisturbed = false;
            }
            Step::Unmount(record) => {
                // The next mount may have another loop device, and with it another write counter.
                let copy = self.copies.get_mut(&record.copy_id)?;
                copy.clean = None;
                copy.is_undisturbed = false;
            }
            Step::Evict(image) => drop(self.images.remove(image)?),
            // The first checkpoint with a digest gets its image.
            Step::Rename(images) => images.retain(|image| self.images.remove(&image.digest).is_some()),
            _ => {}
        }
        let plan = self.plan.as_ref();
        let (store_url, cluster_id) =
            plan.map_or_default(|plan| (plan.store_url.clone(), plan.cluster_id.clone()));
        let running = Running {
            step,
            store_url,
            cluster_id,
            began: now,
            progress: Progress::default(),
            cancel: CancellationToken::new(),
        };
        self.running.insert(running.step.lane(), running.clone());
        Some(running)
    }

    /// Records the result of a step. Returns the error if it differs from that of the previous attempt.
    pub(crate) fn finish(
        &mut self,
        done: Running,
        result: Result<Outcome, Fault>,
        now: Instant,
    ) -> Option<String> {
        let key = done.step.key();
        let step = done.step;
        let previous = self.failures.remove(&key);
        let attempts = previous.as_ref().map_or(0, |failure| failure.attempts);
        let mut delay = (FIRST_RETRY * 2_u32.pow(attempts.min(8))).min(MAX_RETRY);
        self.running.remove(&step.lane());
        // The other steps concern only their own volume, or those that wait for them.
        if matches!(step, Step::Open | Step::Close | Step::Rename(_) | Step::Verify(_) | Step::Repair(_))
            || matches!(result, Ok(Outcome::Measured { .. } | Outcome::StorageFailed))
        {
            self.scope = Scope::All;
        }
        let is_outage = matches!(result, Err(Fault::Unavailable(_)));
        let is_damage = matches!(result, Err(Fault::DamagedAmong { .. }));
        let error = match result {
            Ok(outcome) => {
                self.succeed(step, outcome, now);
                None
            }
            Err(Fault::Cancelled) => None,
            Err(Fault::Unavailable(error)) => Some(error),
            Err(Fault::NoSpace(error)) => {
                if matches!(&step, Step::Download(download) if !self.is_awaited(download)) {
                    delay = POOL_RETRY;
                }
                Some(error)
            }
            Err(Fault::DamagedAmong { checkpoint, reason: error }) => {
                self.report_damage(&checkpoint, &error, now);
                delay = DAMAGE_RETRY;
                Some(error)
            }
            Err(Fault::Damaged(error)) => {
                match &step {
                    Step::Download(download) => {
                        self.report_damage(&download.checkpoint.name, &error, now);
                        delay = POOL_RETRY;
                    }
                    Step::Repair(_) => delay = DAMAGE_RETRY,
                    _ => {}
                }
                let advice =
                    "an agent that has the data repairs it, so try again, or see `sandkeeper volume verify`";
                self.fail_waiters(&step, &MountError::Volume(format!("{error}; {advice}")));
                Some(error)
            }
            Err(Fault::Failed(error)) => {
                if let Step::Capture(capture) = &step
                    && let Some(copy) = self.copies.get_mut(&capture.record.copy_id)
                {
                    copy.examined = now;
                    copy.frozen = now.duration_since(done.began).min(FREEZE_TIMEOUT);
                }
                if matches!((&step, &error), (Step::Download(d), MountError::Volume(_)) if d.headroom.is_some())
                    || matches!(step, Step::Repair(_))
                {
                    delay = POOL_RETRY;
                }
                self.fail_waiters(&step, &error);
                Some(error.to_string())
            }
        };
        if let Some(error) = error.clone() {
            self.failures.insert(
                key,
                Failure {
                    error,
                    is_damage,
                    is_outage,
                    attempts: attempts + 1,
                    retry_at: now + delay,
                    done_bytes: done.progress.done(),
                    total_bytes: done.progress.total(),
                },
            );
        }
        self.drop_obsolete();
        error.filter(|error| previous.is_none_or(|previous| previous.error != *error))
    }

    fn fail_waiters(&mut self, step: &Step, error: &MountError) {
        let affected = self.awaited().filter(|assignment| match step {
            Step::Open => true,
            // The next attempt uses another source.
            Step::Create(_, Source::Copy(_) | Source::Clone(_)) => false,
            Step::Create(record, _) | Step::Mount(record) => {
                record.volume_id == assignment.volume_id && record.attachment == assignment.attachment
            }
            Step::Download(download) => {
                assignment
                    .head
                    .as_ref()
                    .is_some_and(|head| is_image_of(&image_id(&download.checkpoint), head))
                    && self.copy_for(assignment).is_none()
            }
            _ => false,
        });
        let affected: Vec<_> = affected.map(|assignment| assignment.volume_id.clone()).collect();
        for waiter in self.waiters.values_mut().filter(|waiter| affected.contains(&waiter.volume_id)) {
            waiter.result.get_or_insert_with(|| Err(error.clone()));
        }
    }

    /// Records the outcome of a step that has succeeded.
    fn succeed(&mut self, step: Step, outcome: Outcome, now: Instant) {
        match (step, outcome) {
            (_, Outcome::Opened(images)) => {
                self.images = images.into_iter().map(|image| (image, Vec::new())).collect();
                self.is_open = true;
                // Opening deletes any snapshots from before a failure.
                self.copies.values_mut().for_each(|copy| copy.upload = None);
            }
            (Step::Rename(images), _) => {
                self.images.extend(images.into_iter().map(|image| (image.id, Vec::new())))
            }
            (Step::Close, _) => self.is_open = false,
            (_, Outcome::StorageFailed) => {
                self.is_open = false;
                self.copies.values_mut().for_each(|copy| copy.has_failed = copy.mounted);
            }
            (_, Outcome::Measured { shortfall, used, failed }) => {
                self.record_measurement(shortfall, used, failed)
            }
            (Step::Create(mut record, _), outcome) => {
                if matches!(outcome, Outcome::Formatted) {
                    record.matches = None;
                }
                self.record_creation(record, now);
            }
            (Step::Mount(mut record), Outcome::Mounted { mounted, clean_at, repaired }) => {
                record.repaired |= repaired;
                self.record_mount(record, &mounted, clean_at);
            }
            (Step::Unmount(record), _) => {
                let Some(copy) = self.copies.get_mut(&record.copy_id) else { return };
                copy.mounted = false;
                copy.has_failed = false;
            }
            (Step::Save(record), _) => {
                let Some(copy) = self.copies.get_mut(&record.copy_id) else { return };
                copy.unsaved = copy.record != record;
            }
            (Step::Remove(record), _) => {
                self.shortfall.reduce(record.used_bytes);
                self.remove_copy(record.copy_id);
            }
            (Step::Evict(image), _) => self.record_eviction(&image),
            (Step::Capture(capture), outcome) => self.record_capture(*capture, outcome, now),
            (Step::Upload(upload), Outcome::Uploaded { checkpoint, kept, parent_damage }) => {
                if let Some(checkpoint) = checkpoint.as_ref().filter(|_| kept) {
                    self.images.entry(image_of(checkpoint)).or_default();
                }
                self.record_upload(&upload, checkpoint, parent_damage, now);
            }
            (Step::Verify(verify), _) => {
                self.verified.insert(verify.id(), now + VERIFIED_FOR);
            }
            (Step::Repair(repair), Outcome::Repaired(replacement)) => {
                self.offer_repair(*repair, replacement, now)
            }
            (Step::Download(download), _) => {
                self.images.insert(image_id(&download.checkpoint), Vec::new());
            }
            (Step::Prepare(image), Outcome::Prepared(file)) => {
                if let Some(clones) = self.images.get_mut(&image) {
                    clones.push(Arc::new(file));
                }
            }
            _ => {}
        }
    }

    fn record_measurement(&mut self, shortfall: Shortfall, used: Vec<(Uuid, u64)>, failed: Vec<Uuid>) {
        for id in failed {
            self.copies.entry(id).and_modify(|copy| copy.has_failed = copy.mounted);
        }
        self.shortfall = shortfall;
        if shortfall.bytes > 0 {
            self.cancel_pool_downloads();
        }
        if shortfall.is_urgent() {
            self.cancel_data_reads();
        }
        for (id, bytes) in used {
            self.copies.entry(id).and_modify(|copy| copy.used_bytes = Some(bytes));
        }
    }

    fn record_creation(&mut self, record: Record, now: Instant) {
        // The name of a checkpoint contains the id of the volume that uploaded it.
        let foreign_head = record.matches.as_ref().filter(|head| !head.name.contains(&record.volume_id));
        let origin = foreign_head.map(image_id);
        self.insert_copy(LocalCopy { unsaved: true, origin, ..LocalCopy::new(record, false, now) });
    }

    fn record_mount(&mut self, mut record: Record, mounted: &Mounted, clean_at: Option<u64>) {
        for waiter in self.waiters.values_mut() {
            if waiter.volume_id == record.volume_id && waiter.attachment == record.attachment {
                waiter
                    .result
                    .get_or_insert_with(|| Ok(Grant { copy_id: record.copy_id, mounted: mounted.clone() }));
            }
        }
        let Some(copy) = self.copies.get_mut(&record.copy_id) else { return };
        let matched = record.matches.take();
        if !copy.mounted {
            copy.clean = Clean::new(matched.map(|checkpoint| checkpoint.name), clean_at);
        }
        // An upload or a plan may have changed these while the step ran.
        let Record { lineage, is_stale, .. } = copy.record.clone();
        copy.record = Record { lineage, is_stale, ..record.clone() };
        copy.unsaved = copy.record != record;
        copy.mounted = true;
    }

    /// Counts the image of a ready pool as freed until the next measurement.
    fn record_eviction(&mut self, image: &str) {
        let Some(plan) = &self.plan else { return };
        let mut pools = plan.pools.iter().filter_map(|pool| pool.checkpoint.as_ref());
        if let Some(checkpoint) = pools.find(|checkpoint| is_image_of(image, checkpoint)) {
            self.shortfall.reduce(checkpoint.used_bytes);
        }
    }

    /// Gives the copy its next upload.
    fn record_capture(&mut self, capture: Capture, outcome: Outcome, now: Instant) {
        let Capture { record, mounted, clean_at, purpose } = capture;
        let Some(copy) = self.copies.get_mut(&record.copy_id) else { return };
        copy.examined = now;
        copy.frozen = Duration::ZERO;
        let snapshot = match outcome {
            Outcome::Captured(mut snapshot) => {
                // The time of the image would make a stale copy look newer than the head.
                if let Some(lineage) = record.lineage.as_ref().filter(|_| record.is_stale) {
                    snapshot.time = lineage.time().max(record.pin);
                }
                copy.frozen = snapshot.frozen;
                copy.record.repaired |= snapshot.repaired && !mounted;
                copy.used_bytes = Some(snapshot.used_bytes);
                snapshot
            }
            // The copy is unchanged, and nobody waits for a checkpoint.
            _ if purpose.is_periodic() => return,
            _ => Snapshot { is_parent: true, clean_at, used_bytes: record.used_bytes, ..Snapshot::default() },
        };
        copy.is_undisturbed = true;
        copy.upload = Some(Arc::new(Upload { record, purpose, snapshot, resume: None.into() }));
    }

    fn record_upload(
        &mut self,
        upload: &Arc<Upload>,
        checkpoint: Option<Checkpoint>,
        parent_damage: Option<String>,
        now: Instant,
    ) {
        let damage = upload.purpose.parent.as_ref().zip(parent_damage);
        if let Some((parent, reason)) = damage.as_ref().filter(|_| !upload.purpose.is_repair()) {
            self.report_damage(&parent.name, reason, now);
        }
        let Some(copy) = self.copies.get_mut(&upload.record.copy_id) else { return };
        if damage.is_some() && upload.snapshot.is_parent {
            // The next capture takes a snapshot, from which the lost data is uploaded.
            copy.upload = None;
            copy.clean = None;
        } else {
            copy.finish_upload(upload, checkpoint);
        }
    }
}

impl LocalCopy {
    fn finish_upload(&mut self, upload: &Arc<Upload>, checkpoint: Option<Checkpoint>) {
        // A new plan may have made the upload obsolete while it ran.
        if !self.upload.as_ref().is_some_and(|current| Arc::ptr_eq(current, upload)) {
            return;
        }
        self.upload = None;
        let purpose = upload.purpose.clone();
        if let Some(lineage) = &mut self.record.lineage
            && let Some(checkpoint) = &checkpoint
        {
            lineage.add_upload(checkpoint.digest.clone());
            self.unsaved = true;
        }
        if purpose.offer.is_some() && self.is_undisturbed {
            let stored_as = checkpoint.as_ref().map(reference).or_else(|| purpose.parent.clone());
            if self.mounted {
                self.clean = Clean::new(stored_as.map(|stored| stored.name), upload.snapshot.clean_at);
            } else {
                self.record.matches = stored_as;
                self.record.used_bytes = upload.snapshot.used_bytes;
                self.unsaved = true;
            }
        }
        if checkpoint.is_some() || !purpose.is_periodic() {
            self.finished = Some(Finished { purpose, checkpoint, repaired: upload.snapshot.repaired });
        }
    }
}
