//! Decides when a node campaigns.
//!
//! openraft's election timer is disabled. It limits a vote to the minimum election timeout and never backs off, so if a
//! disk takes longer to store a vote, candidates restart in new terms forever. Here a vote may take as long as a leader
//! may be silent, and a node waits longer after each election without a winner.
//!
//! The followers of a silent leader campaign in turns as soon as the election timeout has passed. Random waits would
//! add to the outage and sometimes split the vote.

use std::ops::Range;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{Instant as _, ServerState};
use rand::RngExt;
use sandkeeper_control_log::raft_types::{TypeConfig, Vote};
use tokio::time::{Instant, sleep_until};

use super::{RaftNode, dead_leader};

/// The election timeout divided by this is the minimum first wait. The wait is random, up to twice that, so campaigns
/// rarely overlap. A vote takes two fsyncs, typically a few milliseconds.
const FIRST_WAIT_DIVISOR: u32 = 4;
/// The election timeout divided by this is one follower's turn after a silent leader: time for a pre-vote.
const TURN_DIVISOR: u32 = 16;

/// The last vote that this node has seen, and its count of undecided elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    vote: Vote,
    /// The number of elections since there was last a leader.
    undecided: u32,
}

impl Seen {
    fn first(vote: Vote) -> Self {
        Self { vote, undecided: 0 }
    }

    /// The value after `vote`; `None` if the vote is unchanged.
    fn next(self, vote: Vote) -> Option<Self> {
        let undecided = if vote.committed { 0 } else { self.undecided.saturating_add(1) };
        (vote != self.vote).then_some(Self { vote, undecided })
    }

    /// The range of the wait before a campaign, given the election timeout. While this node follows a leader, openraft
    /// tracks that leader's silence and refuses to campaign early.
    fn wait(self, election: Duration) -> Range<Duration> {
        let doubled = 1 << self.undecided.saturating_sub(1).min(FIRST_WAIT_DIVISOR.ilog2());
        let least = election / FIRST_WAIT_DIVISOR * doubled;
        least..2 * least
    }
}

/// The time until the next attempt of the follower at `position`, whose leader has been silent for `silence`. It is the
/// follower's turn if that is near, and otherwise the random `wait`.
fn next_attempt(wait: Duration, silence: Duration, position: usize, election: Duration) -> Duration {
    let turn = election / TURN_DIVISOR;
    // The first waits half a turn, because the others may have heard the leader a little later and would reject it.
    let due = election + turn / 2 + turn * position as u32;
    // A turn shortly after the wait replaces it too, or this node could campaign in an earlier node's turn.
    due.checked_sub(silence).filter(|left| *left < wait + election / FIRST_WAIT_DIVISOR).unwrap_or(wait)
}

/// Stands for election whenever that is due, until Raft stops.
pub(super) async fn run(node: RaftNode, election: Duration) {
    if node.not_a_copy().await.is_err() {
        return;
    }
    // Another task reports why Raft stopped.
    let _stopped = campaign_when_due(&node, election).await;
}

async fn campaign_when_due(node: &RaftNode, election: Duration) -> Result<(), Fatal<TypeConfig>> {
    let raft = &node.inner.raft;
    let mut server = raft.server_metrics();
    let mut seen = Seen::first(server.borrow_and_update().vote);
    let due = |seen: Seen| Instant::now() + rand::rng().random_range(seen.wait(election));
    let mut at = due(seen);
    loop {
        tokio::select! {
            changed = server.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
            }
            () = node.inner.appends_ended.notified() => dead_leader::replace(node, election).await?,
            () = sleep_until(at) => {
                let (term, heard) =
                    raft.with_raft_state(|state| (state.vote_ref().leader_id.term, state.vote_last_modified())).await?;
                let (leads, vote) = {
                    let now = server.borrow_watched();
                    (now.state == ServerState::Leader, now.vote)
                };
                if let Some(until) = node.inner.transfer_target.awaited_until(vote) {
                    // After the transfer delay, only add jitter to keep campaigns from overlapping.
                    at = until + rand::rng().random_range(Duration::ZERO..election / FIRST_WAIT_DIVISOR);
                } else {
                    // Give time to any candidate that got our vote meanwhile. The metrics show a vote only once it is
                    // stored.
                    if !leads && seen.next(vote).is_none() && term <= vote.leader_id.term {
                        raft.trigger().elect(true).await?;
                    }
                    at = due(seen);
                    if let Some((position, heard)) = dead_leader::position(node).zip(heard) {
                        let silence = heard.elapsed();
                        let now = Instant::now();
                        at = now + next_attempt(at - now, silence, position, election);
                    }
                }
            }
        }
        if let Some(next) = seen.next(server.borrow_and_update().vote) {
            seen = next;
            at = due(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_followers_of_a_silent_leader_campaign_in_turns_after_the_election_timeout() {
        let millis = Duration::from_millis;
        let next = |silence, position| next_attempt(millis(200), millis(silence), position, millis(480));
        assert_eq!(next(20, 0), millis(200), "the leader is alive");
        assert_eq!([0, 1, 2].map(|position| next(400, position)), [95, 125, 155].map(millis));
        assert_eq!(next(290, 1), millis(235), "the wait would end in the first node's turn");
        assert_eq!(next(496, 0), millis(200), "its turn is over");
    }

    #[test]
    fn the_wait_grows_after_failed_elections() {
        let vote =
            |term, committed| if committed { Vote::new_committed(term, 1) } else { Vote::new(term, 1) };
        let waits = |seen: Seen| {
            let Range { start, end } = seen.wait(Duration::from_millis(500));
            (start.as_millis(), end.as_millis())
        };
        let mut seen = Seen::first(vote(1, true));
        assert_eq!(waits(seen), (125, 250));
        assert_eq!(seen.next(vote(1, true)), None);
        for (term, expected) in [(2, (125, 250)), (3, (250, 500)), (4, (500, 1000)), (5, (500, 1000))] {
            seen = seen.next(vote(term, false)).unwrap();
            assert_eq!(waits(seen), expected, "term {term}");
        }
        seen = seen.next(vote(5, true)).unwrap();
        assert_eq!(waits(seen), (125, 250), "there is a leader");
    }
}
