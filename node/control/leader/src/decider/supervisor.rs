//! Runs one decider for each term in which this node leads, and refuses queued commands otherwise.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use sandkeeper_control_consensus::raft::LeaderTerm;
use sandkeeper_control_consensus::raft::node::RaftNode;
use sandkeeper_control_log::raft_types::EntryData;
use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use sandkeeper_statemachine::{State, Term};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{CommandQueue, Consensus, DeciderContext, Fate, Undecided, run};

/// An entry that is not applied by then has lost its quorum, or the disk hangs. The callers have given up by then.
const PROPOSAL_DEADLINE: Duration = Duration::from_secs(30);

/// How long a decider that restarts within a term waits for its predecessor's proposals.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before a decider restarts within a term, so that a persistent fault does not spin.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// Runs deciders until it is stopped.
#[inline(never)]
pub fn supervise(
    raft: RaftNode,
    queue: CommandQueue,
    context: DeciderContext,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    // Boxed, so that it is compiled in this crate, at this crate's level of optimization.
    Box::pin(decide_in_each_term(raft, queue, context, stop))
}

async fn decide_in_each_term(
    raft: RaftNode,
    mut queue: CommandQueue,
    context: DeciderContext,
    stop: CancellationToken,
) {
    let mut leads = raft.leadership();
    let mut started_in = None;
    while !stop.is_cancelled() {
        let leadership = *leads.borrow_and_update();
        let Some(LeaderTerm { term }) = leadership else {
            // Between the election and the term's first entry, commands wait. Their senders would otherwise back off.
            let leader = raft.leader_id();
            let is_elected = leader == Some(raft.local().node_id);
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                changed = leads.changed() => if changed.is_err() { return },
                () = raft.other_leader_than(leader) => {}
                () = queue.refuse_all("this node is not the leader"), if !is_elected => return,
            }
            continue;
        };
        // Wait until the whole log is applied, including proposals of an earlier decider in this term. Otherwise the
        // new decider would work on stale state.
        let last = raft.status().last_log_index.unwrap_or(0);
        // The first decider of a term has no predecessor, and a quorum has just stored the term's first entry.
        let is_first = started_in != Some(term);
        started_in = Some(term);
        let barrier = async {
            let deadline = Instant::now() + BARRIER_TIMEOUT;
            let view = if is_first || planted(Bug::BaseRevisionIgnored) {
                raft.replica().view()
            } else {
                raft.replica().wait_applied_index(last, deadline).await.ok()?;
                raft.read_index(deadline).await.ok()?
            };
            // Decisions never depend on a single machine's clock.
            let clock = context.clocks.of(term, view.state.last_time());
            timeout_at(deadline, clock.agreed()).await.ok()?;
            Some(view.state.clone())
        };
        let state = tokio::select! {
            () = stop.cancelled() => return,
            changed = leads.changed() => if changed.is_err() { return } else { continue },
            state = barrier => state,
        };
        let Some(state) = state else {
            mark(Mark::LeaderWithoutQuorum);
            warn!(term, "elected, but no quorum has confirmed the leadership or agreed on the time");
            sleep(RESTART_DELAY).await;
            continue;
        };
        let ends = stop.child_token();
        let deposed = depose(leads.clone(), leadership, ends.clone());
        let consensus: Arc<dyn Consensus> = Arc::new(raft.clone());
        let decider = Box::pin(run(term, state, &mut queue, consensus, context.clone(), ends));
        tokio::select! {
            () = decider => {}
            () = deposed => {}
        }
        // Stop waiting if leadership is lost: queued commands belong to the next leader.
        let _ = timeout(RESTART_DELAY, leads.wait_for(|now| *now != leadership)).await;
    }
}

/// Stops the decider when its leadership is lost. Never returns.
async fn depose(
    mut leads: watch::Receiver<Option<LeaderTerm>>,
    leadership: Option<LeaderTerm>,
    ends: CancellationToken,
) {
    // An error means that Raft has stopped: nobody leads.
    let _ = leads.wait_for(|now| *now != leadership).await;
    ends.cancel();
    std::future::pending::<()>().await;
}

impl Consensus for RaftNode {
    fn propose(&self, term: Term, entry: EntryData) -> BoxFuture<'_, Result<Fate, Undecided>> {
        async move {
            let proposal =
                Self::propose(self, term, entry).await.map_err(|error| Undecided(error.to_string()))?;
            let deadline = Instant::now() + PROPOSAL_DEADLINE;
            let outcome =
                async move { proposal.outcome(deadline).await.map_err(|error| Undecided(error.to_string())) };
            Ok(outcome.boxed())
        }
        .boxed()
    }

    fn confirm(&self, term: Term) -> BoxFuture<'static, Result<(), Undecided>> {
        let raft = self.clone();
        async move { raft.confirm_leadership(term).await.map_err(|error| Undecided(error.to_string())) }
            .boxed()
    }

    fn applied(&self) -> Option<State> {
        Some(self.replica().state())
    }
}
