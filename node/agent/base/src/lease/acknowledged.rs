//! The acknowledged heartbeats that leases depend on: the newest one, and the gaps before it.
//!
//! A lease is unbroken if, at every moment, some acknowledged heartbeat was sent less than its length ago. The newest
//! acknowledgement alone does not prove that to a late reader. It may have arrived after the lease expired and the
//! sandbox was reassigned. Gaps are therefore kept. A gap lasts from sending one acknowledged heartbeat until the next
//! acknowledgement *was received*.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::LeaseTerms;
use crate::boottime::BootTime;

/// A shorter gap breaks no lease: the shortest lease is 5 s, or 4.4 s without its margin. This exceeds the heartbeat
/// interval, so normal operation records no gaps.
const SHORTEST_GAP: Duration = Duration::from_secs(2);
/// The most gaps kept. A gap replaces all earlier ones that are no longer, so their lengths decrease. 16 distinguish
/// leases from five seconds to one day within a factor of two.
const MAX_GAPS: usize = 16;

/// The acknowledgements in `lease.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledged {
    /// The send time of the newest acknowledged heartbeat. Zero: none in this boot.
    #[serde(rename = "acknowledged")]
    newest: BootTime,
    /// The oldest and longest first.
    gaps: Vec<Gap>,
}

/// A period that no received acknowledgement covered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    /// Its length, from the previous heartbeat's send time.
    nanos: u64,
    /// When the next acknowledgement was received.
    until: BootTime,
}

impl Acknowledged {
    /// The send time of the newest acknowledged heartbeat. Zero: none.
    pub(super) fn newest(&self) -> BootTime {
        self.newest
    }

    /// Records that the heartbeat sent at `sent` was acknowledged, as learned at `known`. Returns false if a newer one
    /// is already acknowledged.
    pub(super) fn record(&mut self, sent: BootTime, known: BootTime) -> bool {
        if sent <= self.newest {
            return false;
        }
        let nanos = known.0.saturating_sub(self.newest.0);
        if u128::from(nanos) >= SHORTEST_GAP.as_nanos() {
            self.gaps.retain(|gap| gap.nanos > nanos);
            self.gaps.push(Gap { nanos, until: known });
        }
        if self.gaps.len() > MAX_GAPS {
            self.join_two_gaps();
        }
        self.newest = sent;
        true
    }

    /// Merges the two most similar gaps, keeping the longer length and the later end. An unbroken lease may then seem
    /// broken, but never the reverse.
    fn join_two_gaps(&mut self) {
        let differences = self.gaps.windows(2).map(|pair| pair[0].nanos - pair[1].nanos);
        if let Some((at, _)) = differences.enumerate().min_by_key(|(_, difference)| *difference) {
            let later = self.gaps.remove(at + 1);
            self.gaps[at].until = later.until;
        }
    }

    /// When a lease that began at `since` first expired, or will expire without further acknowledgements.
    pub fn end_of(&self, terms: LeaseTerms, since: BootTime) -> BootTime {
        let kill_after = u64::try_from(terms.kill_after().as_nanos()).unwrap_or(u64::MAX);
        let broken_by = self.gaps.iter().filter(|gap| gap.until > since && gap.nanos >= kill_after);
        let ends = broken_by.map(|gap| BootTime(gap.until.0.saturating_sub(gap.nanos - kill_after)));
        ends.min().unwrap_or_else(|| terms.deadline(self.newest))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn at(seconds: u64) -> BootTime {
        BootTime(seconds * SECOND)
    }

    fn terms(seconds: u64) -> LeaseTerms {
        LeaseTerms { length: Duration::from_secs(seconds), revision: 1 }
    }

    /// Heartbeats that were acknowledged without delay.
    fn acknowledged(seconds: &[u64]) -> Acknowledged {
        let mut acknowledged = Acknowledged::default();
        for second in seconds {
            assert!(acknowledged.record(at(*second), at(*second)));
        }
        acknowledged
    }

    #[test]
    fn a_late_acknowledgement_does_not_revive_a_lease() {
        let unbroken = acknowledged(&[100, 101, 102, 103, 104, 105]);
        assert_eq!(unbroken.end_of(terms(5), at(100)), terms(5).deadline(at(105)));
        let broken = acknowledged(&[100, 110, 111]);
        assert_eq!(broken.end_of(terms(5), at(100)), terms(5).deadline(at(100)));
        assert_eq!(
            broken.end_of(terms(20), at(100)),
            terms(20).deadline(at(111)),
            "it is long enough for the gap"
        );
        assert_eq!(broken.end_of(terms(5), at(110)), terms(5).deadline(at(111)), "it began after the gap");
        // The first acknowledgement of a boot also ends a gap: no lease held before it.
        assert_eq!(broken.end_of(terms(5), at(99)), terms(5).deadline(at(0)));
    }

    #[test]
    fn a_gap_lasts_until_the_acknowledgement_is_received() {
        let mut late = acknowledged(&[100]);
        // The agent was stopped while the acknowledgement sat in its buffers.
        assert!(late.record(at(101), at(110)));
        assert_eq!(late.end_of(terms(5), at(100)), terms(5).deadline(at(100)));
        assert!(!late.record(at(101), at(111)), "one of another session, no newer");
        assert!(!late.record(at(99), at(111)));
        assert_eq!(late.newest(), at(101));
    }

    #[test]
    fn a_longer_gap_replaces_earlier_shorter_ones() {
        let mut times = vec![100];
        for gap in [30, 20, 10, 25] {
            times.push(times.last().unwrap() + gap);
        }
        let gaps: Vec<_> = acknowledged(&times).gaps.iter().map(|gap| gap.nanos / SECOND).collect();
        assert_eq!(gaps, [100, 30, 25]);
    }

    #[test]
    fn the_shortest_lease_is_longer_than_any_gap_that_is_not_kept() {
        assert!(terms(5).kill_after() > SHORTEST_GAP);
        assert_eq!(acknowledged(&[100, 101, 102]).gaps.len(), 1);
    }

    proptest! {
        /// Compared with a list of all gaps, expiry is never later, and is equal unless gaps were merged.
        #[test]
        fn the_kept_gaps_detect_every_expiry(
            steps in prop::collection::vec((1u64..90_000, 0u64..90_000), 1..60),
            length in 5u64..86_400,
            since in 0u64..400_000,
        ) {
            let mut kept = Acknowledged::default();
            let mut all = Vec::new();
            let mut newest = BootTime(0);
            let mut known = BootTime(0);
            let mut joined = false;
            for (pause, delay) in steps {
                let sent = BootTime(newest.0 + pause * SECOND / 10);
                known = BootTime(known.0.max(sent.0 + delay * SECOND / 10));
                all.push((newest, known));
                kept.record(sent, known);
                joined |= kept.gaps.len() == MAX_GAPS;
                newest = sent;
            }
            prop_assert!(kept.gaps.len() <= MAX_GAPS);
            prop_assert!(kept.gaps.windows(2).all(|pair| pair[0].nanos > pair[1].nanos && pair[0].until <= pair[1].until));
            let terms = terms(length);
            let since = at(since);
            let is_broken = |(from, until): &&(BootTime, BootTime)| *until > since && terms.deadline(*from) <= *until;
            let first = all.iter().find(is_broken).map_or(newest, |(from, _)| *from);
            let found = kept.end_of(terms, since);
            let last_known = all.last().unwrap().1;
            // Only expiry matters. Either of two breaks may be returned.
            let over = found <= last_known;
            let should = terms.deadline(first) <= last_known;
            prop_assert!(over || !should, "{kept:?} {all:?}");
            prop_assert!(over == should || joined, "{kept:?} {all:?}");
        }
    }
}
