//! The heir, whom a leader has asked to take over, has its time for that before others stand.
//!
//! A leader that hands over releases all its followers from their promise to elect no other. So nothing in openraft keeps one of
//! them from standing against the heir, and from deposing it in the moment in which it is elected.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// What this node was told of hand-overs to other nodes.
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

    /// Whether an heir still has its time: one of this term's leader, or of a later one that this node has not heard yet.
    pub(super) fn is_awaited(&self, term: u64) -> bool {
        self.named().is_some_and(|(last, until)| last >= term && Instant::now() < until)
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
        assert!(!heir.is_awaited(3));
        advance(Duration::from_secs(10)).await;
        heir.name(3);
        advance(Duration::from_millis(249)).await;
        assert_eq!([2, 3, 4].map(|term| heir.is_awaited(term)), [true, true, false]);
        heir.name(3);
        heir.name(2);
        advance(Duration::from_millis(1)).await;
        assert_eq!([2, 3].map(|term| heir.is_awaited(term)), [false, false]);
        heir.name(4);
        assert!(heir.is_awaited(4));
    }
}
