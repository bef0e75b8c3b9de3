//! Which volumes a pass of the planner examines, so that work on one volume costs the same beside any number of others.
//!
//! A volume enters the scope with a call or a partial plan, and leaves it when no call waits and no step is wanted or
//! running. A *review* examines all volumes. It follows whatever concerns them all, and is repeated for what only time
//! causes, such as periodic checkpoints.

use std::time::{Duration, Instant};

use uuid::Uuid;

use super::state::{LocalCopy, MAX_SCOPED, Scope, State};

/// The time between reviews is this fraction of the checkpoint interval, within these bounds.
const REVIEWS_PER_CHECKPOINT: u32 = 10;
const SHORTEST_REVIEW_INTERVAL: Duration = Duration::from_millis(500);
const LONGEST_REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// The postponed volumes that one pass examines. The checkpoints of all volumes can be due at once.
const POSTPONED_PER_PASS: usize = 16;

impl State {
    pub(crate) fn is_review(&self) -> bool {
        self.scope == Scope::All
    }

    pub(super) fn review_if_due(&mut self, now: Instant) {
        let interval =
            self.plan.as_ref().map_or(Duration::ZERO, |plan| plan.interval / REVIEWS_PER_CHECKPOINT);
        let is_due = now >= self.reviewed + interval.clamp(SHORTEST_REVIEW_INTERVAL, LONGEST_REVIEW_INTERVAL);
        if is_due || self.is_review() || self.copies.is_empty() {
            self.scope = Scope::All;
            self.reviewed = now;
            self.postponed.clear();
        }
    }

    /// Drops the volumes that need nothing from the scope. Call this after `start_steps`, once the inventory is updated.
    pub(crate) fn narrow_scope(&mut self) {
        let Some(mut ids) = self.unsettled.take() else { return };
        let count = self.postponed.len().min(POSTPONED_PER_PASS);
        ids.extend(self.postponed.drain(..count));
        ids.extend(self.waiters.values().map(|waiter| waiter.volume_id.clone()));
        ids.extend(self.running.values().filter_map(|running| running.step.volume_id().cloned()));
        self.scope =
            if self.stopping || self.copies.len() > MAX_SCOPED { Scope::All } else { Scope::Only(ids) };
    }

    pub(super) fn scoped_copies(&self) -> Vec<&LocalCopy> {
        match &self.scope {
            Scope::All => self.copies.values().collect(),
            Scope::Only(ids) => ids.iter().flat_map(|id| self.copies_of(id)).collect(),
        }
    }

    pub(super) fn scoped_copy_ids(&self) -> Vec<Uuid> {
        self.scoped_copies().iter().map(|copy| copy.record.copy_id).collect()
    }
}
