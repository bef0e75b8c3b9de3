//! A leader whose process has ended is replaced at once.
//!
//! Silence alone says little: a follower waits for it long enough that a busy machine elects nobody. A process that has
//! ended says more: the kernel of its machine closes its connections and refuses new ones. So when the leader's appends end,
//! its followers dial its address, and once that refuses they take turns in standing for election, by pre-vote, so that
//! one is elected that a majority finds fit. A machine that has vanished refuses nothing: there, silence decides as before.
//!
//! A leader that has stepped down is like a dead one: where two stand at once, the one that was elected may have voted for the other
//! before its first appends were answered. Its followers would wait for it, and without them the other one gets no majority. So they ask it.
//!
//! Nothing rests on this being right. Whoever refuses in a leader's place (a firewall) causes an election at the worst, and
//! only if a majority of the voters sees it; no read and no lease trusts that nobody else was elected meanwhile.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use rand::RngExt;
use sandkeeper_proto::internal::DescribeRequest;
use sandkeeper_transport::refuses_connections;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::RaftNode;
use crate::raft::leadership::term_of;
use crate::raft_types::{NodeId, TypeConfig, Vote};

/// One node's turn, at first: longer than a pre-vote and a vote take with two fsyncs, so that two rarely stand at once.
const TURN: Duration = Duration::from_millis(30);
/// The timeout of a peer lookup. Within a data center, a connection attempt or a `Describe` call takes about a millisecond.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);

/// The leader that this node follows.
struct Followed {
    vote: Vote,
    leader: NodeId,
    address: String,
    /// The place of this node among the other voters, and how many these are.
    turn: (usize, usize),
}

/// Called when a node's appends have ended: if that was the leader, and it leads no more, takes part in replacing it.
/// The ports of a process that dies are not closed all at once, on a busy machine by far not. So it is asked until it has been silent
/// for `election`, which is long enough without an answer.
///
/// # Errors
/// If Raft has stopped.
pub(super) async fn replace(node: &RaftNode, election: Duration) -> Result<(), Fatal<TypeConfig>> {
    let Some(first) = Followed::by(node) else { return Ok(()) };
    let raft = &node.inner.raft;
    let (began, mut known, mut given, mut lasts) = (Instant::now(), None, first.vote, TURN);
    let awaits_transfer = || node.inner.transfer_target.awaited_until(first.vote).is_some();
    for turn in 0.. {
        // Only a leader that a majority has answered is there to stay: one that was elected may have voted for another one since.
        let replaced = node.replica().look(term_of) > Some(first.vote.leader_id.term);
        if replaced || began.elapsed() > election {
            break;
        }
        if awaits_transfer() {
            sleep(TURN).await;
            continue;
        }
        let mut pause = lasts;
        let vote = || raft.server_metrics().borrow_watched().vote;
        if vote() != given {
            // Somebody stands, and has time for it. If nobody is elected, votes take longer here than a turn, and those who stood at
            // once must not do so again.
            (given, lasts) = (vote(), 2 * lasts);
            pause = lasts * rand::rng().random_range(1..=first.turn.1 as u32);
        } else if leads_no_more(node, turn, &mut known).await?
            && is_my_turn(turn, first.turn)
            && vote() == given
            && !awaits_transfer()
        {
            // Asking took its time: this node must not stand against one that it has voted for, or was told of, meanwhile.
            raft.trigger().elect(true).await?;
        }
        sleep(pause).await;
    }
    Ok(())
}

/// Whether whom this node follows now leads no more; then this node may elect another one. `known`: of which leader that was said.
async fn leads_no_more(
    node: &RaftNode,
    turn: usize,
    known: &mut Option<Vote>,
) -> Result<bool, Fatal<TypeConfig>> {
    let Some(followed) = Followed::by(node) else {
        // Nobody was elected, or this node, which no majority has answered yet.
        return Ok(!node.inner.raft.server_metrics().borrow_watched().vote.committed);
    };
    let Some(why) = followed.leads_no_more(node, turn).await else { return Ok(false) };
    if known.replace(followed.vote) != Some(followed.vote) {
        info!(leader = followed.leader, address = followed.address, "the leader {why}");
    }
    // To nobody: it ends the time for which this node promised the leader to elect no other. A vote that has changed meanwhile is
    // what the next turn looks at.
    let release = TransferLeaderRequest::new(followed.vote, followed.leader, None);
    let _ = node.inner.raft.handle_transfer_leader(release).await?;
    Ok(true)
}

/// This node's position among the voters that could replace its leader. `None` if it follows no leader as a voter.
pub(super) fn position(node: &RaftNode) -> Option<usize> {
    Followed::by(node).map(|followed| followed.turn.0)
}

fn is_my_turn(turn: usize, (place, of): (usize, usize)) -> bool {
    turn % of == place
}

impl Followed {
    /// The leader that this node follows as a voter; None: it follows none.
    fn by(node: &RaftNode) -> Option<Self> {
        let metrics = node.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let (vote, me) = (metrics.vote, metrics.id);
        let leader = vote.leader_id.voted_for;
        if !vote.committed || leader == me {
            return None;
        }
        let membership = &metrics.membership_config;
        let others: Vec<NodeId> =
            membership.membership().voter_ids().filter(|voter| *voter != leader).collect();
        let place = others.iter().position(|voter| *voter == me)?;
        let address = node.peers().current_address(leader, &membership.get_node(&leader)?.peer_address);
        Some(Self { vote, leader, address, turn: (place, others.len()) })
    }

    /// Why it leads no more. None: it may lead, for all that can be found out.
    async fn leads_no_more(&self, node: &RaftNode, turn: usize) -> Option<&'static str> {
        if refuses_connections(&self.address, LOOKUP_TIMEOUT).await {
            return Some("has exited");
        }
        // A leader that hands over steps down as well, for one that is about to be elected.
        if turn == 0 {
            return None;
        }
        let mut client = node.peers().client(&self.address, Some(self.leader)).ok()?;
        let described = timeout(LOOKUP_TIMEOUT, client.describe(DescribeRequest {})).await.ok()?.ok()?;
        (described.into_inner().leader_id != self.leader).then_some("has stepped down")
    }
}

#[cfg(test)]
mod tests {
    use test_ports::Ports;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn voters_take_turns() {
        let who = |turn| (0..4).find(|place| is_my_turn(turn, (*place, 4)));
        assert_eq!((0..6).map(who).collect::<Vec<_>>(), [0, 1, 2, 3, 0, 1].map(Some));
        assert!((0..3).all(|turn| is_my_turn(turn, (0, 1))), "one alone always has its turn");
    }

    #[tokio::test]
    async fn only_a_port_that_nobody_listens_at_refuses() {
        let ports = Ports::take(1);
        let address = ports.socket(0);
        assert!(refuses_connections(&address.to_string(), LOOKUP_TIMEOUT).await);
        let listener = TcpListener::bind(address).await.unwrap();
        // A process that is stopped accepts nothing, and its kernel does.
        assert!(!refuses_connections(&address.to_string(), LOOKUP_TIMEOUT).await);
        drop(listener);
        assert!(!refuses_connections("no such name.invalid:1", LOOKUP_TIMEOUT).await);
    }
}
