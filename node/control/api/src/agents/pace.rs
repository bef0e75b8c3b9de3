//! The heartbeat interval, which grows with the number of agents, like Nomad's `max_heartbeats_per_second`.

use std::time::Duration;

/// The total heartbeat rate above which a node lengthens the interval. A heartbeat and its acknowledgement
/// cost a leader about 40 µs, so this rate takes a tenth of a CPU.
const HEARTBEATS_PER_SECOND: usize = 2_500;
/// The minimum number of missed heartbeats before an agent is lost, for any fleet size.
const MISSED: u32 = 3;
/// The maximum interval. The shortest lease ends 4.4 s after the last heartbeat acknowledged before it began.
const LONGEST: Duration = Duration::from_secs(3);
/// The agents' default interval.
pub(super) const SHORTEST: Duration = Duration::from_secs(1);
/// The grace period for a late heartbeat.
const LATE: Duration = Duration::from_millis(100);

/// The heartbeat interval for a fleet of this size.
pub(super) fn pace(agents: usize, lost_after: Duration) -> Duration {
    let seconds = agents.div_ceil(HEARTBEATS_PER_SECOND);
    Duration::from_secs(seconds as u64).min(lost_after / MISSED).min(LONGEST).max(SHORTEST)
}

/// Whether to send an agent the new interval. Small changes are ignored, so that one flapping agent does not
/// cause updates to thousands.
pub(super) fn is_worth_sending(sent: Duration, pace: Duration) -> bool {
    pace > sent || pace * 2 <= sent
}

/// Whether an agent has missed two heartbeats. New work then avoids it.
pub(super) fn is_late(pace: Duration, silent: Duration) -> bool {
    silent > 2 * pace
}

/// A session is closed after this much silence, before its agent counts as lost.
pub(super) fn session_timeout(lost_after: Duration) -> Duration {
    lost_after / 5 * 4
}

/// When to next check a session that has been silent for `silent`, unless a heartbeat arrives first.
pub(super) fn next_check(pace: Duration, silent: Duration, lost_after: Duration) -> Duration {
    let late = pace + LATE;
    if silent < pace { late } else { late.min(session_timeout(lost_after).saturating_sub(silent)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_session_is_checked_at_its_timeout() {
        for (pace, lost_after) in [(1, 2), (1, 3), (2, 6), (1, 10), (3, 10)] {
            let [pace, lost_after, mut silent] = [pace, lost_after, 0].map(Duration::from_secs);
            while silent < session_timeout(lost_after) {
                let pause = next_check(pace, silent, lost_after);
                assert!(!pause.is_zero(), "the session would spin");
                silent += pause;
            }
            assert_eq!(silent, session_timeout(lost_after));
        }
    }

    #[test]
    fn the_heartbeat_interval_grows_with_the_fleet() {
        let lost_after = Duration::from_secs(10);
        let seconds = |agents| pace(agents, lost_after).as_secs();
        assert_eq!([0, 1, 2_500].map(seconds), [1; 3]);
        assert_eq!([2_501, 5_000].map(seconds), [2; 2]);
        assert_eq!(pace(100_000, lost_after), LONGEST);
        let lost_soon = Duration::from_secs(6);
        assert_eq!(pace(100_000, lost_soon), lost_soon / 3, "or a single lost packet would make it lost");
        assert_eq!(pace(100_000, Duration::from_secs(1)), SHORTEST);
    }

    #[test]
    fn the_pace_does_not_flap_at_a_boundary() {
        let [one, two, three] = [1, 2, 3].map(Duration::from_secs);
        assert!(is_worth_sending(one, two) && !is_worth_sending(two, two));
        assert!(!is_worth_sending(three, two), "they are heard of often enough");
        assert!(is_worth_sending(two, one));
    }
}
