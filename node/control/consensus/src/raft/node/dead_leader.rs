//! A leader whose process has ended is replaced at once.
//!
//! Silence is weak evidence, so the election timeout is long enough to tolerate a busy machine. An exited process is
//! strong evidence: its kernel closes its connections and refuses new ones. When the leader's append stream ends,
//! followers dial its address. If that is refused, they campaign in turns, with pre-vote, so that the winner is
//! acceptable to a majority. A machine that has vanished refuses nothing, so the election timeout applies there.
//!
//! A leader that has stepped down is treated as dead. With two concurrent candidates, the winner may vote for the other
//! before its first appends are answered. Its followers would wait for it and deny the other a majority, so they ask
//! whether it still leads.
//!
//! Safety does not depend on this. A false refusal, for example by a firewall, causes at worst an election, and only if
//! a majority of voters sees it. No read or lease assumes that no other leader was elected.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use rand::RngExt;
use sandkeeper_control_log::raft_types::{NodeId, TypeConfig, Vote};
use sandkeeper_proto::internal::DescribeRequest;
use sandkeeper_transport::refuses_connections;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::RaftNode;
use crate::raft::leadership::term_of;

/// The initial length of a node's turn. It exceeds a pre-vote and a vote with two fsyncs, so campaigns rarely overlap.
const TURN: Duration = Duration::from_millis(30);
/// The timeout of a peer lookup. Within a data center, a connection attempt or a `Describe` call takes about a millisecond.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);

/// The leader that this node follows.
struct Followed {
    vote: Vote,
    leader: NodeId,
    address: String,
    /// This node's position among the voters other than the leader.
    position: usize,
    /// The number of those voters.
    candidates: usize,
}

/// Called when an append stream ends. If the leader no longer leads, takes part in replacing it. A dying process does
/// not close all its ports at once, especially on a busy machine, so this keeps probing for `election`, after which
/// silence is enough.
///
/// # Errors
/// If Raft has stopped.
pub(super) async fn replace(node: &RaftNode, election: Duration) -> Result<(), Fatal<TypeConfig>> {
    let Some(first) = Followed::by(node) else { return Ok(()) };
    let raft = &node.inner.raft;
    let began = Instant::now();
    let mut logged_gone = None;
    let mut seen_vote = first.vote;
    let mut turn_length = TURN;
    let awaits_transfer = || node.inner.transfer_target.awaited_until(first.vote).is_some();
    for turn in 0.. {
        // A new leader counts only once a majority has responded to it. Until then it may still vote for another.
        let replaced = node.replica().look(term_of) > Some(first.vote.leader_id.term);
        if replaced || began.elapsed() > election {
            break;
        }
        if awaits_transfer() {
            sleep(TURN).await;
            continue;
        }
        let mut pause = turn_length;
        let vote = || raft.server_metrics().borrow_watched().vote;
        if vote() != seen_vote {
            // Give the current candidate time. If it fails, votes take longer than a turn here, so back off randomly to
            // avoid another collision.
            seen_vote = vote();
            turn_length *= 2;
            pause = turn_length * rand::rng().random_range(1..=first.candidates as u32);
        } else if leads_no_more(node, turn, &mut logged_gone).await?
            && is_my_turn(turn, first.position, first.candidates)
            && vote() == seen_vote
            && !awaits_transfer()
        {
            // The probe took time. Do not campaign against a node that got our vote or was announced meanwhile.
            raft.trigger().elect(true).await?;
        }
        sleep(pause).await;
    }
    Ok(())
}

/// Whether the followed leader no longer leads. If so, frees this node to elect another. `logged_gone` is the last leader
/// that was logged as gone.
async fn leads_no_more(
    node: &RaftNode,
    turn: usize,
    logged_gone: &mut Option<Vote>,
) -> Result<bool, Fatal<TypeConfig>> {
    let Some(followed) = Followed::by(node) else {
        // There is no leader, or it is this node and no majority has responded yet.
        return Ok(!node.inner.raft.server_metrics().borrow_watched().vote.committed);
    };
    let Some(why) = followed.leads_no_more(node, turn).await else { return Ok(false) };
    if *logged_gone != Some(followed.vote) {
        *logged_gone = Some(followed.vote);
        info!(leader = followed.leader, address = followed.address, "the leader {why}");
    }
    // This transfer only releases this node from its promise not to elect another leader. If the vote has changed
    // meanwhile, the next turn handles it.
    let release = TransferLeaderRequest::new(followed.vote, followed.leader, None);
    let _ = node.inner.raft.handle_transfer_leader(release).await?;
    Ok(true)
}

/// This node's position among the voters that could replace its leader. `None` if it follows no leader as a voter.
pub(super) fn position(node: &RaftNode) -> Option<usize> {
    Followed::by(node).map(|followed| followed.position)
}

fn is_my_turn(turn: usize, position: usize, candidates: usize) -> bool {
    turn % candidates == position
}

impl Followed {
    /// The leader that this node follows as a voter; None: it follows none.
    fn by(node: &RaftNode) -> Option<Self> {
        let metrics = node.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let vote = metrics.vote;
        let me = metrics.id;
        let leader = vote.leader_id.voted_for;
        if !vote.committed || leader == me {
            return None;
        }
        let membership = &metrics.membership_config;
        let others: Vec<NodeId> =
            membership.membership().voter_ids().filter(|voter| *voter != leader).collect();
        let position = others.iter().position(|voter| *voter == me)?;
        let address = node.peers().current_address(leader, &membership.get_node(&leader)?.peer_address);
        Some(Self { vote, leader, address, position, candidates: others.len() })
    }

    /// Why it no longer leads. `None` if it may still lead.
    async fn leads_no_more(&self, node: &RaftNode, turn: usize) -> Option<&'static str> {
        if refuses_connections(&self.address, LOOKUP_TIMEOUT).await {
            return Some("has exited");
        }
        // A leader also steps down during a transfer, when its target is about to be elected.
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
        let who = |turn| (0..4).find(|place| is_my_turn(turn, *place, 4));
        assert_eq!((0..6).map(who).collect::<Vec<_>>(), [0, 1, 2, 3, 0, 1].map(Some));
        assert!((0..3).all(|turn| is_my_turn(turn, 0, 1)), "one alone always has its turn");
    }

    #[tokio::test]
    async fn only_a_closed_port_refuses_connections() {
        let ports = Ports::take(1);
        let address = ports.socket(0);
        assert!(refuses_connections(&address.to_string(), LOOKUP_TIMEOUT).await);
        let listener = TcpListener::bind(address).await.unwrap();
        // The kernel still accepts connections for a paused process.
        assert!(!refuses_connections(&address.to_string(), LOOKUP_TIMEOUT).await);
        drop(listener);
        assert!(!refuses_connections("no such name.invalid:1", LOOKUP_TIMEOUT).await);
    }
}
