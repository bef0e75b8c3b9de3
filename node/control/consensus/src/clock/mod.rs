//! The leader's clock: agreed with a majority when its term begins, then monotonic.
//!
//! Entries carry the leader's time, which decides expiry. A leader whose wall clock is an hour ahead would
//! terminate all sandboxes an hour early, so no single wall clock is trusted. Before its first decision, a
//! leader takes the median of the voters' clocks ([`survey`]). It then advances by its monotonic clock,
//! repeats the survey periodically, and slews toward the result ([`Course`]). Time never goes back, and jumps
//! only by the time that this machine was suspended.
//!
//! Slewing a large error would take too long. If a majority confirms one, the survey asks for a correction instead
//! ([`Clocks::next_correction`]), which changes the offset between this clock and real time.

mod survey;

use std::collections::BTreeMap;
use std::sync::Arc;

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use sandkeeper_control_log::raft_types::NodeId;
use sandkeeper_statemachine::{Term, Timestamp};
use sandkeeper_vocabulary::nanos::SECOND;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::wall_clock::{nanos, wall};

pub use survey::{ClockMetrics, keep};

/// The slew rate is at most one part in this many: correcting a second takes twenty. Time keeps advancing.
const SLEW: i64 = 20;

/// The nanoseconds that this machine has been suspended since boot, which the monotonic clock omits.
fn suspended_nanos() -> i64 {
    let read = |clock| clock_gettime(clock).map_or(0, |time| time.tv_sec() * SECOND + time.tv_nsec());
    let monotonic = read(ClockId::CLOCK_MONOTONIC);
    read(ClockId::CLOCK_BOOTTIME).saturating_sub(monotonic)
}

/// The time at a reference instant, and the correction that remains to be slewed.
#[derive(Clone, Copy, Debug)]
struct Course {
    time: i64,
    at: Instant,
    /// The remaining correction, which may be negative.
    owed: i64,
}

impl Course {
    fn time_at(&self, now: Instant) -> i64 {
        let elapsed = nanos(now.saturating_duration_since(self.at));
        let most = elapsed / SLEW;
        self.time.saturating_add(elapsed).saturating_add(self.owed.clamp(-most, most))
    }

    /// Jumps forward by the time suspended, but not past `right`. Slewing would take twenty times as long,
    /// and delay expiries.
    fn wake(&self, slept: i64, right: i64, now: Instant) -> Self {
        let time = self.time_at(now);
        let missed = right.saturating_sub(time).clamp(0, slept.max(0));
        Self { time: time.saturating_add(missed), at: now, owed: 0 }
    }

    /// Continues from the current time, slewing toward `right`.
    fn toward(&self, right: i64, now: Instant) -> Self {
        let time = self.time_at(now);
        Self { time, at: now, owed: right.saturating_sub(time) }
    }
}

#[derive(Clone, Copy, Debug)]
struct State {
    course: Course,
    /// Whether a majority has been surveyed.
    agreed: bool,
    /// How long this machine had been suspended by then.
    asleep: i64,
}

/// The clock of one term. Clones share it.
#[derive(Clone, Debug)]
pub struct LeaderClock {
    state: Arc<watch::Sender<State>>,
    /// The time of the history's last event when the term began: no clock starts before it.
    not_before: Timestamp,
}

impl LeaderClock {
    /// Follows this machine's wall clock until a time is agreed.
    fn start(not_before: Timestamp) -> Self {
        let course = Course { time: wall().max(not_before).0, at: Instant::now(), owed: 0 };
        Self {
            state: Arc::new(watch::channel(State { course, agreed: false, asleep: suspended_nanos() }).0),
            not_before,
        }
    }

    /// Unix time in nanoseconds. Decisions may use it only once it is agreed.
    pub fn now(&self) -> Timestamp {
        Timestamp(self.state.borrow().course.time_at(Instant::now()))
    }

    /// Whether the time was agreed with a majority.
    pub fn is_agreed(&self) -> bool {
        self.state.borrow().agreed
    }

    /// Waits until the time is agreed with a majority.
    pub async fn agreed(&self) {
        // The sender lives in `self`.
        let _ = self.state.subscribe().wait_for(|state| state.agreed).await;
    }

    /// Applies the agreed time `right`. The first one takes effect at once, because nothing has been decided yet.
    fn agree(&self, right: Timestamp) {
        let now = Instant::now();
        self.state.send_modify(|state| {
            let slept = suspended_nanos() - state.asleep;
            state.asleep = suspended_nanos();
            state.course = if state.agreed {
                state.course.wake(slept, right.0, now).toward(right.0, now)
            } else {
                Course { time: right.max(self.not_before).0, at: now, owed: 0 }
            };
            state.agreed = true;
        });
    }
}

/// The clock of the term in which this node leads. The decider and all applier workers share it, across their
/// restarts.
#[derive(Clone, Debug, Default)]
pub struct Clocks {
    newest: Arc<Mutex<Option<(Term, LeaderClock)>>>,
    skews: Arc<Mutex<Skews>>,
    /// The offset that the last survey of a term has asked for.
    correction: watch::Sender<Option<(Term, i64)>>,
}

/// How far each voter was ahead of the agreed time, in the last survey of a term.
#[derive(Debug, Default)]
struct Skews {
    term: Term,
    seconds: BTreeMap<NodeId, f64>,
}

impl Clocks {
    /// The clock of `term`, which starts with the first call. `not_before`: the time of the history's last event.
    pub fn of(&self, term: Term, not_before: Timestamp) -> LeaderClock {
        let mut newest = self.newest.lock();
        match &*newest {
            Some((known, clock)) if *known == term => clock.clone(),
            _ => {
                let clock = LeaderClock::start(not_before);
                *newest = Some((term, clock.clone()));
                clock
            }
        }
    }

    /// The seconds by which each voter was ahead of the agreed time in this node's last survey as leader of
    /// `term`. Empty before the first survey of that term.
    pub fn skews(&self, term: Term) -> BTreeMap<NodeId, f64> {
        let skews = self.skews.lock();
        if skews.term == term { skews.seconds.clone() } else { BTreeMap::new() }
    }

    /// Waits for a survey of `term` that asks for a correction, and returns the new offset of the timeline in nanoseconds.
    /// Surveys ask until the state has it.
    #[doc(hidden)]
    pub async fn next_correction(&self, term: Term) -> i64 {
        let mut corrections = self.correction.subscribe();
        // The first survey of a term may have finished before this call.
        corrections.mark_changed();
        loop {
            // The sender lives in `self`.
            let _ = corrections.changed().await;
            let asked = *corrections.borrow_and_update();
            if let Some((_, offset)) = asked.filter(|(known, _)| *known == term) {
                self.correction.send_replace(None);
                return offset;
            }
        }
    }

    fn note_skews(&self, term: Term, skews: BTreeMap<NodeId, f64>) {
        *self.skews.lock() = Skews { term, seconds: skews };
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sandkeeper_vocabulary::nanos::HOUR;

    use super::*;

    #[test]
    fn a_term_has_one_clock_which_does_not_fall_behind_the_history() {
        let clocks = Clocks::default();
        let ahead = wall().plus(HOUR);
        let clock = clocks.of(7, ahead);
        assert!(clock.now() >= ahead, "an earlier leader's clock was an hour ahead; time goes on from there");
        let again = clocks.of(7, Timestamp(0));
        assert!(again.now() >= ahead, "the same clock, whoever asks");
        again.agree(wall());
        assert!(clock.is_agreed() && clock.now() >= ahead, "nor does what is agreed");
        assert!(clocks.of(8, Timestamp(0)).now() < ahead);
    }

    #[test]
    fn skews_belong_to_one_term() {
        let clocks = Clocks::default();
        assert!(clocks.skews(0).is_empty());
        clocks.note_skews(3, BTreeMap::from([(7, -5.0)]));
        assert_eq!(clocks.skews(3), BTreeMap::from([(7, -5.0)]));
        assert!(clocks.skews(4).is_empty(), "it has asked nobody since it leads again");
    }

    #[test]
    fn the_first_agreed_time_applies_immediately() {
        let clock = Clocks::default().of(1, Timestamp(0));
        assert!(!clock.is_agreed());
        let right = wall().plus(-HOUR);
        clock.agree(right);
        let now = clock.now();
        assert!(now >= right && now < right.plus(60 * SECOND), "this machine's clock is an hour ahead");
    }

    #[test]
    fn the_clock_jumps_by_at_most_the_time_suspended() {
        let now = Instant::now();
        let course = Course { time: HOUR, at: now, owed: 0 };
        for (slept, right, woken) in [
            (8 * HOUR, 9 * HOUR, 9 * HOUR),
            // A clock step without a suspend is slewed as usual.
            (0, 9 * HOUR, HOUR),
            (8 * HOUR, 20 * HOUR, 9 * HOUR),
            (8 * HOUR, 3 * HOUR, 3 * HOUR),
            (8 * HOUR, 0, HOUR),
        ] {
            assert_eq!(course.wake(slept, right, now).time_at(now), woken, "after {slept}, at {right}");
        }
    }

    #[test]
    fn later_corrections_are_slow_and_time_never_goes_back() {
        let start = Instant::now();
        let after = |seconds: u64| start + Duration::from_secs(seconds);
        let course = Course { time: 0, at: start, owed: 0 };
        for (right, at_20, at_40, at_100) in [
            // Correcting one second takes twenty, and two take forty.
            (SECOND, 21 * SECOND, 41 * SECOND, 101 * SECOND),
            (3 * SECOND, 21 * SECOND, 42 * SECOND, 103 * SECOND),
            (-2 * SECOND, 19 * SECOND, 38 * SECOND, 98 * SECOND),
            (HOUR, 21 * SECOND, 42 * SECOND, 105 * SECOND),
            (-HOUR, 19 * SECOND, 38 * SECOND, 95 * SECOND),
        ] {
            let corrected = course.toward(right, start);
            let times = [20, 40, 100].map(|seconds| corrected.time_at(after(seconds)));
            assert_eq!(times, [at_20, at_40, at_100], "toward {right}");
            let again = corrected.toward(right + 20 * SECOND, after(20));
            assert_eq!(again.time_at(after(20)), at_20, "no jump");
        }
    }
}
