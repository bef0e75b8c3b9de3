//! Followers delay elections during a leadership transfer.
//!
//! A transfer releases every follower from its promise to elect no other leader. Nothing in openraft then keeps a follower from
//! campaigning against the transfer target and deposing it as soon as it is elected.

use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_control_log::raft_types::Vote;
use tokio::time::Instant;

/// The last leadership transfer to another node that this node knows of.
#[derive(Debug)]
pub(in crate::raft) struct TransferTarget {
    /// How long elections are delayed for the target.
    time: Duration,
    /// The last term whose leader named a target, and when the delay ends.
    named: Mutex<Option<(u64, Instant)>>,
}

impl TransferTarget {
    /// The target gets half of the election timeout, which operators raise where votes are slow. The other half is left for
    /// replacing a target that failed.
    pub(super) fn new(election: Duration) -> Self {
        Self { time: election / 2, named: Mutex::default() }
    }

    /// Records that the leader of `term` named another node. Repeating it does not extend the delay.
    pub(in crate::raft) fn announce(&self, term: u64) {
        let mut named = self.named.lock();
        if named.is_none_or(|(last, _)| last < term) {
            *named = Some((term, Instant::now() + self.time));
        }
    }

    /// When the delay ends for a node with this vote. It applies to a transfer by that node's leader or by a later one. `None`
    /// if there is no transfer or the delay is over.
    pub(super) fn awaited_until(&self, vote: Vote) -> Option<Instant> {
        // An uncommitted vote may be for the target, which campaigns in the term after its leader's.
        let term = vote.leader_id.term.saturating_sub(u64::from(!vote.committed));
        let (last, until) = (*self.named.lock())?;
        (last >= term && Instant::now() < until).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_delay_starts_once_per_term_when_the_target_is_named() {
        let transfer_target = TransferTarget::new(Duration::from_millis(500));
        let is_awaited = |term| transfer_target.awaited_until(Vote::new_committed(term, 1)).is_some();
        assert!(!is_awaited(3));
        advance(Duration::from_secs(10)).await;
        transfer_target.announce(3);
        advance(Duration::from_millis(249)).await;
        assert_eq!([2, 3, 4].map(is_awaited), [true, true, false]);
        let by_who_has_voted_in = |term| transfer_target.awaited_until(Vote::new(term, 2)).is_some();
        assert_eq!([4, 5].map(by_who_has_voted_in), [true, false]);
        transfer_target.announce(3);
        transfer_target.announce(2);
        advance(Duration::from_millis(1)).await;
        assert_eq!([2, 3].map(is_awaited), [false, false]);
        transfer_target.announce(4);
        assert!(is_awaited(4));
    }
}
