//! The heir, whom a leader has asked to take over, has its time for that before others stand.
//!
//! A leader that hands over releases all its followers from their promise to elect no other. So nothing in openraft keeps one of
//! them from standing against the heir, and from deposing it in the moment in which it is elected.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::raft::types::Vote;

/// What this node knows of hand-overs to other nodes.
#[derive(Debug)]
pub(in crate::raft) struct Heir {
    /// How long an heir has.
    time: Duration,
    /// The last term whose leader has named one, and when the time of that one is up.
    named: Mutex<Option<(u64, Instant)>>,
}

impl Heir {
    /// An heir has half of the time for which a leader may be silent: that is raised where votes are slow, and the other half is left
    /// for replacing an heir that has failed.
    pub(super) fn new(election: Duration) -> Self {
        Self { time: election / 2, named: Mutex::default() }
    }

    /// The leader of this term has named another node. Saying so again does not prolong its time.
    pub(in crate::raft) fn name(&self, term: u64) {
        let mut named = self.named();
        if named.is_none_or(|(last, _)| last < term) {
            *named = Some((term, Instant::now() + self.time));
        }
    }

    /// Until when a node with this vote leaves it to an heir: its leader's, or that of a later one that it has not heard yet.
    /// `None`: there is none, or its time is up.
    pub(super) fn awaited_until(&self, vote: Vote) -> Option<Instant> {
        // A vote that has elected nobody yet may be the one for the heir, who stands in the term after its leader's.
        let term = vote.leader_id.term.saturating_sub(u64::from(!vote.committed));
        let (last, until) = (*self.named())?;
        (last >= term && Instant::now() < until).then_some(until)
    }

    fn named(&self) -> MutexGuard<'_, Option<(u64, Instant)>> {
        self.named.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn its_time_counts_from_when_it_is_named_once_in_a_term() {
        let heir = Heir::new(Duration::from_millis(500));
        let is_awaited = |term| heir.awaited_until(Vote::new_committed(term, 1)).is_some();
        assert!(!is_awaited(3));
        advance(Duration::from_secs(10)).await;
        heir.name(3);
        advance(Duration::from_millis(249)).await;
        assert_eq!([2, 3, 4].map(is_awaited), [true, true, false]);
        let by_who_has_voted_in = |term| heir.awaited_until(Vote::new(term, 2)).is_some();
        assert_eq!([4, 5].map(by_who_has_voted_in), [true, false]);
        heir.name(3);
        heir.name(2);
        advance(Duration::from_millis(1)).await;
        assert_eq!([2, 3].map(is_awaited), [false, false]);
        heir.name(4);
        assert!(is_awaited(4));
    }
}
