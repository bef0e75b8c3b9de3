//! Judges another member by its responses to the probes of [`super::delays`].

use std::time::Duration;

use tokio::time::Instant;

/// The condition of a member, as this node's probes show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberHealth {
    /// It responds, and keeps up.
    Up,
    /// It responds, but has not applied what this node had applied two probes earlier.
    Lagging,
    /// It has not responded for this long.
    Down(Duration),
}

/// What the probes of one member have found.
#[derive(Clone, Debug, Default)]
pub(super) struct Probes {
    /// This node's applied index at the start of the newest probes, newest first. A busy cluster always has some lag, so only
    /// its age shows a problem.
    own_applied: [u64; 3],
    /// The member's applied index in its last response. Older releases do not report it.
    applied: Option<u64>,
    last: Option<Outcome>,
}

#[derive(Clone, Copy, Debug)]
enum Outcome {
    RespondedAt(Instant),
    SilentSince(Instant),
}

impl Probes {
    /// Records a probe that was sent when this node had applied `own_applied`.
    pub(super) fn responded(&mut self, own_applied: u64, applied: Option<u64>, now: Instant) {
        self.sent(own_applied);
        self.applied = applied;
        self.last = Some(Outcome::RespondedAt(now));
    }

    pub(super) fn failed(&mut self, own_applied: u64, sent: Instant) {
        self.sent(own_applied);
        let (Outcome::RespondedAt(since) | Outcome::SilentSince(since)) =
            self.last.unwrap_or(Outcome::SilentSince(sent));
        self.last = Some(Outcome::SilentSince(since));
    }

    fn sent(&mut self, own_applied: u64) {
        self.own_applied.rotate_right(1);
        self.own_applied[0] = own_applied;
    }

    /// `None` before the first probe.
    pub(super) fn health(&self, now: Instant) -> Option<MemberHealth> {
        let [.., oldest] = self.own_applied;
        Some(match self.last? {
            Outcome::SilentSince(since) => MemberHealth::Down(now.saturating_duration_since(since)),
            _ if self.applied.is_some_and(|applied| applied < oldest) => MemberHealth::Lagging,
            Outcome::RespondedAt(_) => MemberHealth::Up,
        })
    }

    /// How many of this node's applied entries the member lacked at the last probe.
    pub(super) fn lag(&self) -> Option<u64> {
        Some(self.own_applied[0].saturating_sub(self.applied?))
    }

    pub(super) fn applied(&self) -> Option<u64> {
        self.applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_lags_by_age_and_is_down_since_its_last_response() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut probes = Probes::default();
        assert_eq!((probes.health(at(0)), probes.lag()), (None, None));
        for (second, own, applied, health) in [
            (1, 10_000, 5_000, MemberHealth::Up),
            (2, 20_000, 15_000, MemberHealth::Up),
            (3, 20_001, 19_999, MemberHealth::Up),
            (4, 20_001, 19_999, MemberHealth::Lagging),
            (5, 20_001, 20_001, MemberHealth::Up),
        ] {
            probes.responded(own, Some(applied), at(second));
            assert_eq!((probes.health(at(second)), probes.lag()), (Some(health), Some(own - applied)));
        }
        probes.failed(20_010, at(6));
        probes.failed(20_020, at(7));
        assert_eq!(probes.health(at(9)), Some(MemberHealth::Down(Duration::from_secs(4))));
        assert_eq!(probes.lag(), Some(19));
    }
}
