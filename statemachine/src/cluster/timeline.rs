//! The translation between cluster time and real time.
//!
//! The state has only *cluster time*, which never goes back. If a majority's clocks were wrong once, cluster time differs from
//! real time from then on. The timeline records that difference as steps. No stored time changes, so neither does any remaining
//! lifetime. See decision 094.

use std::cmp::Reverse;

use sandkeeper_vocabulary::nanos::{DAY, SECOND};
use serde::{Deserialize, Serialize};

use crate::encoding::digest_of;
use crate::values::ids::{Digest, Timestamp};

/// The smallest error of cluster time that gets a correction, in nanoseconds. The leader slews smaller ones away.
pub const MIN_TIME_CORRECTION: i64 = 5 * SECOND;
/// Two measurements of one error differ by less than this.
const TOLERANCE: i64 = SECOND;
/// The most steps, and the most gaps, that are kept.
const MAX_KEPT: usize = 16;
/// For this long, a correction may turn out to have followed wrong clocks.
const DOUBT_PERIOD: i64 = DAY;

/// Real time gains `nanos` on cluster time at `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Step {
    from: Timestamp,
    nanos: i64,
    /// The time of its event.
    recorded: Timestamp,
    /// Whether it takes back a jump of cluster time, which has left a gap of about its size.
    undoes_jump: bool,
}

impl Step {
    /// Whether a correction by `nanos` at `now` shows that the clocks were wrong when this step was recorded.
    fn is_reversed_by(&self, nanos: i64, now: Timestamp) -> bool {
        let size = self.nanos.saturating_abs();
        let is_doubtful = size > DOUBT_PERIOD || now < self.recorded.plus(DOUBT_PERIOD);
        is_doubtful && nanos.signum() != self.nanos.signum() && nanos.saturating_abs() > size - TOLERANCE
    }
}

/// A period without events. Cluster time may have jumped in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    end: Timestamp,
    nanos: i64,
}

/// Translates between cluster time and real time. Without a correction, they are equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The offset before the first step.
    base: i64,
    /// In the order in which they were recorded.
    steps: Vec<Step>,
    /// The latest gap, and the earlier ones that are longer than all that follow. The oldest is first.
    gaps: Vec<Gap>,
    /// The latest real time that the cluster had before a correction.
    reached: Timestamp,
}

impl Timeline {
    /// The timeline of a new cluster.
    pub const NEW: &'static Self =
        &Self { base: 0, steps: Vec::new(), gaps: Vec::new(), reached: Timestamp(0) };

    /// Whether any time differs from its translation.
    pub fn is_corrected(&self) -> bool {
        self.base != 0 || !self.steps.is_empty()
    }

    /// How far real time is ahead of cluster time now, in nanoseconds.
    pub fn offset(&self) -> i64 {
        self.offset_at(Timestamp(i64::MAX))
    }

    /// The real time of a cluster time. It keeps the order of all times, and the times of events stay unique.
    pub fn real_time(&self, time: Timestamp) -> Timestamp {
        let shifted = |time: Timestamp| time.plus(self.offset_at(time));
        // Real time stands still in the part of a gap that never happened.
        let later_steps = self.steps.iter().filter(|step| step.from > time);
        later_steps.map(|step| shifted(step.from)).fold(shifted(time), Ord::min)
    }

    /// The cluster time of a real time. For one that a correction has skipped, it is the time of that correction.
    pub fn cluster_time(&self, real: Timestamp) -> Timestamp {
        let starts = || self.steps.iter().map(|step| step.from);
        let offsets = starts().map(|from| self.offset_at(from)).chain([self.base]);
        let candidates = offsets.map(|offset| real.plus(offset.saturating_neg())).chain(starts());
        let reached = candidates.filter(|time| self.real_time(*time) >= real);
        // Where real time stands still, the event at the end of the gap has it.
        reached.min_by_key(|time| (self.real_time(*time), Reverse(*time))).unwrap_or(Timestamp(i64::MAX))
    }

    /// The periods of cluster time that never happened, each as its start and end.
    pub(crate) fn skipped(&self) -> impl Iterator<Item = (Timestamp, Timestamp)> {
        let backward = self.steps.iter().filter(|step| step.nanos < 0 && step.from.0 != i64::MIN);
        backward.map(|step| (step.from.plus(step.nanos), step.from))
    }

    /// The timeline after an event at `now` that has changed the offset to `offset`. A small remainder may be left out.
    pub(crate) fn corrected(mut self, offset: i64, now: Timestamp) -> Self {
        self.reached = self.latest_real_time(now);
        let mut nanos = offset.saturating_sub(self.offset());
        if let Some(last) = self.steps.pop_if(|last| last.is_reversed_by(nanos, now)) {
            nanos = nanos.saturating_add(last.nanos);
        }
        if nanos >= TOLERANCE {
            self.push_step(Step { from: now, nanos, recorded: now, undoes_jump: false });
        } else if nanos <= -TOLERANCE {
            self.step_back(nanos, now);
        }
        self
    }

    /// The latest real time that the cluster has had up to `now`, even if it was wrong.
    pub(crate) fn latest_real_time(&self, now: Timestamp) -> Timestamp {
        self.real_time(now).max(self.reached)
    }

    /// The cluster time at which to continue after `last_event`, if the clocks now show `wall`.
    ///
    /// Time without a leader is downtime. But if the last correction may have followed clocks that were behind, their return
    /// is no downtime, and must expire nothing. At worst, this overlooks that much real downtime once.
    pub(crate) fn resumed(&self, wall: Timestamp, last_event: Timestamp) -> Timestamp {
        let time = wall.plus(self.offset().saturating_neg());
        let missed = time.0.saturating_sub(last_event.0);
        let without = |step: &Step| time.plus(step.nanos).max(last_event);
        let is_return = |step: &&Step| {
            step.nanos < 0 && !step.undoes_jump && missed > 0 && step.is_reversed_by(missed, without(step))
        };
        self.steps.last().filter(is_return).map_or(time.max(last_event), without)
    }

    /// Takes the time out of the latest gap that is long enough, so that earlier events keep their real times.
    fn step_back(&mut self, nanos: i64, now: Timestamp) {
        let is_unused = |gap: &&Gap| {
            let start = gap.end.plus(-gap.nanos);
            self.real_time(gap.end).0.saturating_sub(self.real_time(start).0) == gap.nanos
        };
        let excess = |gap: &Gap| gap.nanos.saturating_add(nanos);
        let gap = self.gaps.iter().filter(is_unused).rfind(|gap| excess(gap) > 0);
        // Without such a gap, all earlier times move too.
        let from = gap.map_or(Timestamp(i64::MIN), |gap| gap.end);
        let undoes_jump = gap.is_some_and(|gap| excess(gap) <= nanos.saturating_abs() / 2);
        self.push_step(Step { from, nanos, recorded: now, undoes_jump });
    }

    /// The end of the latest gap of at least `nanos`.
    pub(crate) fn end_of_gap(&self, nanos: i64) -> Option<Timestamp> {
        self.gaps.iter().rfind(|gap| gap.nanos >= nanos).map(|gap| gap.end)
    }

    fn push_step(&mut self, step: Step) {
        if self.steps.len() == MAX_KEPT {
            // The times before the oldest step move with those after it, which keeps their order.
            self.base = self.base.saturating_add(self.steps.remove(0).nanos);
        }
        self.steps.push(step);
    }

    /// The timeline after an event at `end`, which follows `nanos` after the previous one.
    pub(crate) fn with_gap(mut self, end: Timestamp, nanos: i64) -> Self {
        self.gaps.retain(|earlier| earlier.nanos > nanos);
        self.gaps.truncate(MAX_KEPT - 1);
        self.gaps.push(Gap { end, nanos });
        self
    }

    fn offset_at(&self, time: Timestamp) -> i64 {
        let earlier_steps = self.steps.iter().filter(|step| step.from <= time);
        earlier_steps.fold(self.base, |offset, step| offset.saturating_add(step.nanos))
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("timeline", self))
    }
}
