//! Chooses the steps to run.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use sandkeeper_proto::v1::CopyAction;

use super::state::{Clean, LocalCopy, Plan, Running, State};
use crate::step::{Capture, Key, Lane, Step};

const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// The image directory is closed after this long without a mounted copy or any work.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The shorter timeout of a directory that holds nothing that would make a later start faster.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(2);
/// After a freeze, a volume runs for this many times as long before the agent freezes it again.
const FREEZE_SPACING: u32 = 10;

/// Each class of steps has its own concurrency limit, so that no class delays another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Mount,
    Capture,
    /// A capture that waits for a guest.
    GuestCapture,
    Housekeeping,
    Download,
    PoolDownload,
    Upload,
    PeriodicUpload,
    SalvageUpload,
    Verification,
    Repair,
}

impl Class {
    fn for_step(step: &Step) -> Self {
        match step {
            Step::Create(..) | Step::Mount(_) | Step::Unmount(_) | Step::Save(_) => Self::Mount,
            Step::Capture(capture) if capture.has_guest() => Self::GuestCapture,
            Step::Capture(_) => Self::Capture,
            Step::Download(download) if download.headroom.is_some() => Self::PoolDownload,
            Step::Download(_) => Self::Download,
            Step::Upload(upload) if upload.purpose.is_periodic() => Self::PeriodicUpload,
            Step::Upload(upload) if upload.purpose.offer.is_none() => Self::SalvageUpload,
            Step::Upload(_) => Self::Upload,
            Step::Verify(_) => Self::Verification,
            Step::Repair(_) => Self::Repair,
            _ => Self::Housekeeping,
        }
    }

    /// The limit, which applies to each namespace if the steps [have one](namespace).
    fn limit(self) -> usize {
        match self {
            Self::Mount => 16,
            Self::Capture | Self::Housekeeping => 4,
            Self::Download | Self::Verification => 3,
            Self::GuestCapture | Self::Upload | Self::PeriodicUpload => 8,
            Self::PoolDownload | Self::SalvageUpload | Self::Repair => 1,
        }
    }
}

/// The namespace whose share a slow step uses.
fn namespace(step: &Step) -> Option<&str> {
    match step {
        Step::Download(download) => download.namespace.as_deref(),
        Step::Upload(upload) if upload.purpose.offer.is_some() => Some(&upload.record.namespace),
        Step::Capture(capture) if capture.has_guest() => Some(&capture.record.namespace),
        _ => None,
    }
}

fn is_periodic(step: &Step) -> bool {
    match step {
        Step::Capture(capture) => capture.purpose.is_periodic(),
        Step::Upload(upload) => upload.purpose.is_periodic(),
        _ => false,
    }
}

impl State {
    /// Starts every step that can run now. The caller executes them and passes each result to `finish`.
    pub(crate) fn start_steps(&mut self, now: Instant) -> Vec<Running> {
        self.damage.retain(|_, damage| damage.expires > now);
        self.repaired.retain(|repair| repair.expires > now);
        self.verified.retain(|_, until| *until > now);
        self.review_if_due(now);
        self.drop_obsolete();
        if self.running.contains_key(&Lane::Storage) {
            return Vec::new();
        }
        if let Some(step) = self.image_renames() {
            return self.start(step, now).into_iter().collect();
        }
        let mut wanted = self.wanted_steps(now);
        wanted.extend(self.plan_evictions());
        let urgent = wanted.iter().filter(|step| !is_periodic(step));
        self.unsettled = Some(urgent.filter_map(Step::volume_id).cloned().collect());
        self.forget_failures(&wanted, now);
        // A repair or verification that has failed is not due for a long time, and must not keep the directory open.
        wanted.retain(|step| !matches!(step, Step::Repair(_) | Step::Verify(_)) || self.is_due(step, now));
        let has_pools = !self.stopping && self.plan.as_ref().is_some_and(|plan| !plan.pools.is_empty());
        let is_busy = self.has_running_steps();
        if !wanted.is_empty() || is_busy || has_pools || self.scoped_copies().iter().any(|copy| copy.mounted)
        {
            self.last_active = now;
        } else if self.is_review()
            && self.is_open
            && self.running.is_empty()
            && now >= self.last_active + self.idle_timeout()
        {
            wanted.push(Step::Close);
        }
        if !self.is_open && !wanted.is_empty() {
            // An unmount needs no image, and a failed image directory cannot be reopened before it.
            wanted.retain(|step| matches!(step, Step::Unmount(_)));
            wanted.push(Step::Open);
        } else if self.is_measurement_due(now) && !matches!(wanted.last(), Some(Step::Close)) {
            let mounted = self.copies.iter().filter(|(_, copy)| copy.mounted);
            wanted.insert(0, Step::Measure(mounted.map(|(id, _)| *id).collect()));
        }

        let mut started = Vec::new();
        for step in wanted {
            if self.can_start(&step, now) {
                started.extend(self.start(step, now));
            } else if is_periodic(&step) && !self.running.contains_key(&step.lane()) {
                self.postponed.extend(step.volume_id().cloned());
            }
        }
        started
    }

    fn idle_timeout(&self) -> Duration {
        match (self.stopping, self.copies.is_empty()) {
            (true, _) => Duration::ZERO,
            (false, true) => EMPTY_TIMEOUT,
            (false, false) => IDLE_TIMEOUT,
        }
    }

    fn is_measurement_due(&self, now: Instant) -> bool {
        self.is_open && !self.stopping && now >= self.measured + MEASURE_INTERVAL
    }

    fn is_due(&self, step: &Step, now: Instant) -> bool {
        self.failures.get(&step.key()).is_none_or(|failure| failure.retry_at <= now)
    }

    fn can_start(&self, step: &Step, now: Instant) -> bool {
        !self.running.contains_key(&step.lane())
            && (step.lane() != Lane::Storage || self.running.is_empty())
            && self.is_due(step, now)
            && self.has_slot(step)
    }

    /// Namespaces share twice the limit of a class. Each may hold at most as many slots as are still free.
    fn has_slot(&self, step: &Step) -> bool {
        let class = Class::for_step(step);
        let running = self
            .running
            .values()
            .map(|running| &running.step)
            .filter(|other| Class::for_step(other) == class);
        let own = running.clone().filter(|other| namespace(other) == namespace(step));
        own.count() + running.count() < 2 * class.limit()
    }

    /// Forgets the failures of steps that are no longer wanted.
    fn forget_failures(&mut self, wanted: &[Step], now: Instant) {
        if self.failures.is_empty() || !self.is_review() {
            return;
        }
        let running = self.running.values().map(|running| &running.step);
        let mut keys: BTreeSet<_> = wanted.iter().chain(running).map(Step::key).collect();
        // The status shows a failed capture until the next attempt.
        keys.extend(self.copies.iter().filter(|(_, copy)| copy.mounted).map(|(id, _)| Key::Capture(*id)));
        if !self.is_open && !wanted.is_empty() {
            keys.insert(Key::Open);
        }
        self.failures.retain(|key, failure| failure.retry_at > now || keys.contains(key));
    }

    /// The steps that would bring the agent closer to the plan, the most urgent first.
    fn wanted_steps(&self, now: Instant) -> Vec<Step> {
        let plan = self.plan.as_ref().filter(|_| !self.stopping);
        let mut steps = Vec::new();
        if let Some(plan) = plan {
            steps.extend(self.awaited().filter_map(|assignment| self.mount_step(plan, assignment)));
        }
        // An attachment that waits for its mount must not lose the copy to other work.
        let is_awaited = |copy: &&LocalCopy| {
            self.awaited()
                .any(|found| found.pin == copy.record.pin && found.volume_id == copy.record.volume_id)
        };
        let mut copies = self.scoped_copies();
        for copy in copies.iter().filter(|copy| !is_awaited(copy)) {
            if copy.mounted && !self.is_in_use(copy) {
                steps.push(Step::Unmount(copy.record.clone()));
            }
            if copy.unsaved {
                steps.push(Step::Save(copy.record.clone()));
            }
        }
        let Some(plan) = plan else {
            return steps;
        };

        // The longest wait goes first, so that no volume starves.
        copies.sort_by_key(|copy| {
            let failure = self.failures.get(&Key::Upload(copy.record.copy_id));
            failure.map_or(copy.examined, |failure| failure.retry_at)
        });
        for copy in copies {
            if let Some(upload) = &copy.upload {
                steps.push(Step::Upload(upload.clone()));
            } else if plan.order_for(copy) == Some(CopyAction::Remove) {
                steps.extend(self.removal(plan, copy));
            } else if copy.mounted || !is_awaited(&copy) {
                let has_failed = self.failures.contains_key(&Key::Capture(copy.record.copy_id));
                steps.extend(capture_step(plan, copy, has_failed, now));
            }
        }
        steps.extend(self.repair_steps(plan));
        steps.extend(self.pool_steps(plan));
        steps
    }

    /// Evictions depend on all volumes, so only a review begins them. The passes after it finish them.
    fn plan_evictions(&mut self) -> Vec<Step> {
        let is_due = !self.stopping && (self.is_review() || self.is_evicting);
        let Some(plan) = self.plan.as_ref().filter(|_| is_due) else { return Vec::new() };
        let mut steps = self.cache_evictions(plan);
        steps.extend(self.image_evictions(plan));
        self.is_evicting = !steps.is_empty();
        steps
    }
}

fn capture_step(plan: &Plan, copy: &LocalCopy, has_failed: bool, now: Instant) -> Option<Step> {
    let purpose = plan.purpose_for(copy).filter(|_| copy.finished.is_none() && !copy.has_failed)?;
    let is_head =
        plan.assignment_of(&copy.record).is_some_and(|assignment| copy.record.matches_head(assignment));
    if is_head && purpose.is_periodic() {
        return None;
    }
    let waited = now.duration_since(copy.examined);
    let spacing = copy.frozen * FREEZE_SPACING;
    let is_early = purpose.is_periodic() && (copy.record.is_machine || waited < plan.interval.max(spacing));
    let is_early_retry = has_failed && copy.mounted && waited < spacing;
    if is_early || is_early_retry {
        return None;
    }
    // A repair must upload the data even if it has not changed.
    let is_parent =
        |clean: &&Clean| purpose.parent.as_ref().is_some_and(|head| head.name == clean.checkpoint);
    let clean = copy.clean.as_ref().filter(is_parent).filter(|_| !purpose.is_repair());
    let clean_at = clean.map(|clean| clean.write_counter);
    let mut record = copy.record.clone();
    // The copy may have to grow for its overflow.
    if let Some(assignment) = plan.assignment_of(&record).filter(|_| record.is_machine && !copy.mounted) {
        record.size_bytes = record.size_bytes.max(assignment.size_bytes);
    }
    Some(Step::Capture(Box::new(Capture { record, mounted: copy.mounted, clean_at, purpose })))
}
