//! Who leads, and since when this node may act as the leader.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Raft, RaftMetrics, ServerState};
use sandkeeper_control_log::raft_types::{Member, NodeId, TypeConfig};
use sandkeeper_failpoints::{Bug, planted};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::state_machine::StateMachine;
use crate::replica::{Replica, View};

/// A term in which this node leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTerm {
    /// The Raft term.
    pub term: u64,
}

/// The leader that this node knows of, which may be out of date.
pub(super) fn known_leader(raft: &Raft<TypeConfig, StateMachine>) -> Option<(NodeId, Member)> {
    with_known_leader(raft, |leader, member| (leader, member.clone()))
}

/// Like [`known_leader`], but extracts only the needed part.
pub(super) fn with_known_leader<T>(
    raft: &Raft<TypeConfig, StateMachine>,
    take: impl FnOnce(NodeId, &Member) -> T,
) -> Option<T> {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader?;
    metrics.membership_config.get_node(&leader).map(|member| take(leader, member))
}

/// A leader that this node has heard of.
pub(super) struct ElectedLeader {
    /// 0 if no leader is known.
    pub(super) term: u64,
    pub(super) is_this_node: bool,
}

/// Wakes the tasks that wait for another leader: every forwarded command and write session. They do not watch openraft's
/// server metrics, because on a follower those change with each message from the leader.
#[derive(Clone, Default)]
pub(super) struct LeaderChanges(watch::Sender<()>);

impl LeaderChanges {
    /// Waits until the leader that this node knows of is no longer `known`. Never returns once Raft has stopped.
    pub(super) async fn other_than(&self, raft: &Raft<TypeConfig, StateMachine>, known: Option<NodeId>) {
        self.until(|| (with_known_leader(raft, |id, _| id) != known).then_some(())).await;
    }

    /// Waits for a leader of a later term than `known`.
    pub(super) async fn after(
        &self,
        raft: &Raft<TypeConfig, StateMachine>,
        known: Option<u64>,
    ) -> ElectedLeader {
        let server = raft.server_metrics();
        self.until(|| {
            let now = server.borrow_watched();
            let term = now.current_leader.map_or(0, |_| now.vote.leader_id.term);
            let is_this_node = now.current_leader == Some(now.id);
            (Some(term) > known).then_some(ElectedLeader { term, is_this_node })
        })
        .await
    }

    async fn until<T>(&self, find: impl Fn() -> Option<T>) -> T {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(found) = find() {
                return found;
            }
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }
}

/// The newest of openraft's metrics.
pub(super) fn metrics(raft: &Raft<TypeConfig, StateMachine>) -> RaftMetrics<TypeConfig> {
    raft.metrics().borrow_watched().clone()
}

/// Publishes in `leadership` the term in which this node leads. A term is published once one of its entries is applied
/// here, so the state contains everything that earlier leaders acknowledged. It is cleared when leadership is lost.
/// Also reports to `changes`. Returns when Raft stops, or at `cancel`.
pub(super) async fn follow(
    raft: Raft<TypeConfig, StateMachine>,
    replica: Replica,
    leadership: watch::Sender<Option<LeaderTerm>>,
    changes: LeaderChanges,
    cancel: CancellationToken,
) {
    let mut server = raft.server_metrics();
    let mut views = replica.subscribe();
    let mut reported = None;
    loop {
        let leads_in = {
            let now = server.borrow_and_update();
            let leader = (now.current_leader, now.vote, *now.membership_config.log_id());
            // The membership counts too, because a leader is known only once it is listed there.
            if reported != Some(leader) {
                reported = Some(leader);
                changes.0.send_replace(());
            }
            let leads = now.state == ServerState::Leader
                && now.vote.committed
                && now.vote.leader_id.voted_for == now.id;
            leads.then_some(now.vote.leader_id.term)
        };
        let applied_term = term_of(&views.borrow_and_update());
        let applied = |term: &u64| applied_term == Some(*term) || planted(Bug::BaseRevisionIgnored);
        let ready = leads_in.filter(applied).map(|term| LeaderTerm { term });
        leadership.send_if_modified(|current| {
            let changed = *current != ready;
            *current = ready;
            changed
        });
        // Views change with every entry, so they wake this task only while it waits for the first of its term.
        let waits_for_apply = leads_in.is_some() && ready.is_none();
        let goes_on = tokio::select! {
            () = cancel.cancelled() => false,
            changed = server.changed() => changed.is_ok(),
            changed = views.changed(), if waits_for_apply => changed.is_ok(),
        };
        if !goes_on {
            leadership.send_replace(None);
            return;
        }
    }
}

/// Runs `work` once in each term in which this node leads, and drops it when that term ends. Returns at `stop`, or when
/// Raft stops.
pub async fn while_leading<F: Future>(
    mut leads: watch::Receiver<Option<LeaderTerm>>,
    stop: &CancellationToken,
    work: impl Fn(u64) -> F,
) {
    loop {
        let leadership = *leads.borrow_and_update();
        let lead = async {
            if let Some(LeaderTerm { term }) = leadership {
                Box::pin(work(term)).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leads.changed() => if changed.is_err() { return },
            () = lead => {}
        }
    }
}

/// The term of the last entry that a state contains.
pub(super) fn term_of(view: &Arc<View>) -> Option<u64> {
    view.applied.map(|log_id| log_id.committed_leader_id().term)
}
