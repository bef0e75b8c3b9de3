//! The record of the timeline. It exists only once it has been changed, so older states keep their digests.

use std::sync::Arc;

use crate::cluster::timeline::{MIN_TIME_CORRECTION, Timeline};
use crate::state::State;
use crate::values::ids::Timestamp;
use crate::version::TIME_CORRECTIONS_SINCE;
use crate::volume::format_time;

impl State {
    /// The translation between the times of this state and real time.
    pub fn timeline(&self) -> &Timeline {
        self.timeline.as_deref().unwrap_or(Timeline::NEW)
    }

    /// The cluster time when a machine's clock shows `wall`. It is never before the last event.
    pub fn now(&self, wall: Timestamp) -> Timestamp {
        wall.plus(self.timeline().offset().saturating_neg()).max(self.last_time)
    }

    /// The cluster time at which a new leader or a restore continues, if the clocks show `wall`.
    pub fn resumed_time(&self, wall: Timestamp) -> Timestamp {
        self.timeline().resumed(wall, self.last_time)
    }

    /// A cluster time as a reason shows it.
    pub(crate) fn format_time(&self, time: Timestamp) -> String {
        format_time(self.timeline().real_time(time))
    }

    pub(crate) fn put_timeline(&mut self, timeline: Timeline) {
        self.sum.add(|| timeline.digest());
        if let Some(old) = self.timeline.replace(Arc::new(timeline)) {
            self.sum.remove(|| old.digest());
        }
    }

    /// Remembers a long pause before the current event, in which a later correction may take effect.
    pub(crate) fn note_gap(&mut self, previous_event: Timestamp) {
        let nanos = self.last_time.0.saturating_sub(previous_event.0);
        if nanos >= MIN_TIME_CORRECTION && self.cluster_version() >= TIME_CORRECTIONS_SINCE {
            self.put_timeline(self.timeline().clone().with_gap(self.last_time, nanos));
        }
    }
}
