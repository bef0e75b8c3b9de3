//! The heartbeat interval, which grows with the number of agents, like Nomad's `max_heartbeats_per_second`.

use std::time::Duration;

use tokio::time::Instant;

/// The total heartbeat rate above which a leader lengthens the interval. A heartbeat and its acknowledgement
/// cost a leader about 40 µs, so this rate takes a tenth of a CPU.
const HEARTBEATS_PER_SECOND: usize = 2_500;
/// The same for other nodes. They only keep the sessions ready for an election, and report no agent as lost.
const FOLLOWER_HEARTBEATS_PER_SECOND: usize = 250;
/// The minimum number of missed heartbeats before an agent is lost, for any fleet size.
const MISSED: u32 = 3;
/// The maximum interval. The shortest lease ends 4.4 s after the last heartbeat acknowledged before it began.
const LONGEST: Duration = Duration::from_secs(3);
/// The agents' default interval.
pub(super) const SHORTEST: Duration = Duration::from_secs(1);
/// The grace period for a late heartbeat.
const LATE: Duration = Duration::from_millis(100);

/// The heartbeat interval of one session.
pub(super) struct Pace {
    lost_after: Duration,
    /// The interval that the agent was sent.
    sent: Duration,
    /// Whether this node led then.
    leads: bool,
    /// The interval that a leader asks for.
    of_leader: Duration,
    /// Set after the interval has become shorter.
    grace: Option<Grace>,
}

/// An agent cannot keep a shorter interval before it has learned of it.
struct Grace {
    until: Instant,
    late_after: Duration,
}

impl Pace {
    pub(super) fn new(lost_after: Duration) -> Self {
        Self { lost_after, sent: SHORTEST, leads: false, of_leader: SHORTEST, grace: None }
    }

    pub(super) fn interval(&self) -> Duration {
        self.sent
    }

    /// Whether the interval is that of another role than this node has now.
    pub(super) fn is_outdated(&self, leads: bool) -> bool {
        self.leads != leads
    }

    /// Whether the agent sends a leader more heartbeats than this node.
    pub(super) fn is_slowed(&self) -> bool {
        !self.leads && self.sent > self.of_leader
    }

    /// Follows the size of the fleet and this node's role. Returns whether the agent must be sent a new interval.
    pub(super) fn update(&mut self, agents: usize, leads: bool) -> bool {
        let late_after = self.late_after();
        let was_elected = leads && !self.leads;
        self.leads = leads;
        self.of_leader = self.for_rate(agents, HEARTBEATS_PER_SECOND);
        let wanted =
            if leads { self.of_leader } else { self.for_rate(agents, FOLLOWER_HEARTBEATS_PER_SECOND) };
        // Small changes are ignored, so that one flapping agent does not cause updates to thousands.
        let is_shorter = wanted * 2 <= self.sent || (was_elected && wanted < self.sent);
        if is_shorter {
            self.grace = Some(Grace { until: Instant::now() + wanted + LATE, late_after });
        } else if wanted <= self.sent {
            return false;
        }
        self.sent = wanted;
        true
    }

    fn for_rate(&self, agents: usize, per_second: usize) -> Duration {
        let seconds = agents.div_ceil(per_second);
        Duration::from_secs(seconds as u64).min(self.lost_after / MISSED).min(LONGEST).max(SHORTEST)
    }

    /// Whether a leader would have missed two heartbeats. New work then avoids the agent.
    pub(super) fn is_late(&self, silent: Duration) -> bool {
        let grace = self.grace.as_ref().filter(|grace| Instant::now() < grace.until);
        silent > grace.map_or(self.late_after(), |grace| grace.late_after)
    }

    fn late_after(&self) -> Duration {
        self.sent + self.between_checks()
    }

    fn between_checks(&self) -> Duration {
        if self.is_slowed() { self.of_leader } else { self.sent }
    }

    /// When to next check a session that has been silent for `silent`, unless a heartbeat arrives first.
    pub(super) fn next_check(&self, silent: Duration) -> Duration {
        if silent < self.sent {
            return self.sent + LATE;
        }
        (self.between_checks() + LATE).min(session_timeout(self.lost_after).saturating_sub(silent))
    }

    /// The time until the next heartbeat would arrive if this node had led all along.
    pub(super) fn until_leaders_heartbeat(&self, silent: Duration) -> Duration {
        let elapsed = Duration::from_nanos((silent.as_nanos() % self.of_leader.as_nanos()) as u64);
        self.of_leader.saturating_sub(elapsed)
    }
}

/// A session is closed after this much silence, before its agent counts as lost.
pub(super) fn session_timeout(lost_after: Duration) -> Duration {
    lost_after / 5 * 4
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace(agents: usize, leads: bool, lost_after: u64) -> Pace {
        let mut pace = Pace::new(Duration::from_secs(lost_after));
        pace.update(agents, leads);
        pace
    }

    #[test]
    fn a_silent_session_is_checked_at_its_timeout() {
        for (agents, lost_after) in [(1, 2), (1, 3), (5_000, 6), (1, 10), (1_000, 10), (10_000, 10)] {
            for leads in [false, true] {
                let pace = pace(agents, leads, lost_after);
                let mut silent = Duration::ZERO;
                while silent < session_timeout(pace.lost_after) {
                    let pause = pace.next_check(silent);
                    assert!(!pause.is_zero(), "the session would spin");
                    silent += pause;
                }
                assert_eq!(silent, session_timeout(pace.lost_after));
            }
        }
    }

    #[test]
    fn the_heartbeat_interval_grows_with_the_fleet_and_sooner_on_followers() {
        let seconds = |leads| move |agents| pace(agents, leads, 10).interval().as_secs();
        assert_eq!([0, 1, 2_500, 2_501, 5_000, 100_000].map(seconds(true)), [1, 1, 1, 2, 2, 3]);
        assert_eq!([0, 250, 251, 500, 501, 100_000].map(seconds(false)), [1, 1, 2, 2, 3, 3]);
        for leads in [false, true] {
            assert_eq!(
                pace(100_000, leads, 6).interval().as_secs(),
                2,
                "or one lost packet would make it lost"
            );
            assert_eq!(pace(100_000, leads, 1).interval(), SHORTEST);
        }
    }

    #[test]
    fn the_pace_does_not_flap_at_a_boundary() {
        let mut pace = pace(5_001, true, 10);
        assert!(!pace.update(5_001, true));
        assert!(!pace.update(5_000, true), "they are heard of often enough");
        assert!(pace.update(2_500, true) && pace.update(2_501, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_asks_for_more_and_then_misses_them() {
        let millis = Duration::from_millis;
        assert!(pace(5_000, false, 10).update(5_000, true));
        let mut pace = pace(1_000, false, 10);
        assert!(pace.is_slowed() && pace.is_outdated(true));
        assert!(!pace.is_late(millis(3_900)) && pace.is_late(millis(4_100)));
        assert_eq!(pace.until_leaders_heartbeat(millis(2_300)), millis(700));

        assert!(pace.update(1_000, true));
        assert_eq!(pace.interval(), SHORTEST);
        assert!(!pace.is_late(millis(2_900)), "the agent has kept the earlier interval");
        tokio::time::advance(pace.next_check(millis(2_900))).await;
        assert!(pace.is_late(millis(2_100)));
    }
}
