//! Linearizable reads: finding the read index. Many reads share one round to a quorum.
//!
//! A read may join only a round that starts after it arrived, so reads that arrive during a round use the next one. On a
//! long link, that starts before the previous one has ended.
//!
//! A round needs a majority that has not left the leader's term since the read began. A follower that asks is one of them,
//! so with three voters the leader responds at once, and a read takes one round trip on every node.
//!
//! There are deliberately no lease reads, because they depend on clocks.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{LinearizerOption, Raft};
use sandkeeper_control_log::raft_types::{LogId, NodeId, TypeConfig};
use sandkeeper_proto::internal::ReadIndexRequest;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::codec;
use super::fatal::FatalFault;
use super::leadership::{LeaderChanges, known_leader};
use super::peers::{Peers, reason};
use super::state_machine::StateMachine;
use crate::replica::{Replica, View, WaitError};

/// How long one round may take. A leader that can't reach a quorum for this long is likely no leader any more.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a read retries after finding no leader. Failed rounds pause too, so that many such readers do not
/// dial a dead leader continuously.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Agent heartbeats are batched for this long and confirmed in one round. Each round wakes every node, so thousands of
/// heartbeats a second would saturate them. The delay is small compared with a lease, which lasts seconds.
const HEARTBEAT_BATCHING_DELAY: Duration = Duration::from_millis(100);
/// The most reads queued for a round. Further callers wait to enqueue.
const MAX_QUEUED_READS: usize = 8192;
/// A round that has taken this long no longer delays the next one.
const STAGGER: Duration = Duration::from_millis(10);
/// The most rounds in progress.
const CONCURRENT_ROUNDS: usize = 16;

/// Why a linearizable read was not possible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed a read index by the deadline.
    #[error("no leader confirmed the read: {0}")]
    NoLeader(String),
    /// The leader confirmed, but this replica did not catch up by the deadline.
    #[error("this replica is behind and did not catch up in time (it is at revision {revision})")]
    Behind {
        /// The revision that it had reached.
        revision: u64,
    },
    /// The node stops.
    #[error("this node is stopping")]
    Stopped,
}

type ReadIndexResult = Result<LogId, ReadError>;
type Waiting = oneshot::Sender<ReadIndexResult>;

/// A peer that asks for a read index, and its term after its reads began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Witness {
    pub(super) node_id: NodeId,
    pub(super) term: u64,
}

/// One queue of reads, and the task that serves it.
#[derive(Clone)]
struct Rounds {
    queue: mpsc::Sender<Waiting>,
}

impl Rounds {
    fn start<F>(
        tasks: &TaskTracker,
        fatal: &FatalFault,
        cancel: CancellationToken,
        concurrent: usize,
        round: impl Fn() -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = ReadIndexResult> + Send,
    {
        let (queue, mut waiting) = mpsc::channel::<Waiting>(MAX_QUEUED_READS);
        let guard = fatal.on_panic("the read index task");
        tasks.spawn(async move {
            let _guard = guard;
            let mut running = FuturesUnordered::new();
            let mut readers = Vec::new();
            let mut paused_until = Instant::now();
            let mut overlaps_from = Instant::now();
            loop {
                let due = if running.is_empty() { paused_until } else { paused_until.max(overlaps_from) };
                let next_readers = async {
                    // Even a timer that is due waits for the next millisecond.
                    if due > Instant::now() {
                        sleep_until(due).await;
                    }
                    waiting.recv_many(&mut readers, MAX_QUEUED_READS).await
                };
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    Some(has_failed) = running.next() => {
                        if has_failed {
                            paused_until = Instant::now() + RETRY_PAUSE;
                        }
                    }
                    count = next_readers, if running.len() < concurrent => {
                        if count == 0 {
                            return;
                        }
                        overlaps_from = Instant::now() + STAGGER;
                        running.push(serve(round(), std::mem::take(&mut readers)));
                    }
                }
            }
        });
        Self { queue }
    }

    async fn find(&self) -> ReadIndexResult {
        let (reader, found) = oneshot::channel();
        self.queue.send(reader).await.map_err(|_| ReadError::Stopped)?;
        found.await.unwrap_or(Err(ReadError::Stopped))
    }
}

/// Gives the result of a round to its readers, and returns whether it has failed.
async fn serve(round: impl Future<Output = ReadIndexResult>, readers: Vec<Waiting>) -> bool {
    let found = round.await;
    for reader in readers {
        // A reader whose deadline has passed is gone.
        let _ = reader.send(found.clone());
    }
    found.is_err()
}

/// Finds read indexes, on the leader and on every other replica.
#[derive(Clone)]
pub(super) struct ReadIndexes {
    /// Rounds of this node as the leader.
    own: Rounds,
    /// Rounds through the current leader. Separate from `own`, so that two nodes that each consider the other the
    /// leader do not deadlock.
    any: Rounds,
    /// Like `own`, for callers that tolerate a batching delay.
    batched: Rounds,
    raft: Raft<TypeConfig, StateMachine>,
    node_id: NodeId,
    replica: Replica,
}

impl ReadIndexes {
    pub(super) fn start(
        raft: &Raft<TypeConfig, StateMachine>,
        peers: &Arc<Peers>,
        changes: LeaderChanges,
        replica: Replica,
        tasks: &TaskTracker,
        cancel: &CancellationToken,
    ) -> Self {
        let fatal = peers.local().fatal.clone();
        let leader = raft.clone();
        let own = Rounds::start(tasks, &fatal, cancel.clone(), CONCURRENT_ROUNDS, move || {
            own_round(leader.clone())
        });
        let later = own.clone();
        let batched = Rounds::start(tasks, &fatal, cancel.clone(), 1, move || {
            let later = later.clone();
            async move {
                sleep(HEARTBEAT_BATCHING_DELAY).await;
                later.find().await
            }
        });
        let node_id = peers.local().node_id;
        let asking = raft.clone();
        let peers = Arc::clone(peers);
        let as_leader = own.clone();
        let any = Rounds::start(tasks, &fatal, cancel.clone(), CONCURRENT_ROUNDS, move || {
            any_round(asking.clone(), Arc::clone(&peers), as_leader.clone(), changes.clone())
        });
        Self { own, any, batched, raft: raft.clone(), node_id, replica }
    }

    /// A read index of this node as the leader, for a peer that asks.
    pub(super) async fn for_peer(&self, witness: Option<Witness>) -> ReadIndexResult {
        if let Some(witness) = witness {
            let witnessed = timeout(ROUND_TIMEOUT, self.witnessed(witness)).await.map_err(|_| timed_out())?;
            if let Some(index) = witnessed {
                return Ok(index);
            }
        }
        self.as_leader().await
    }

    /// The commit index, if this node leads in the witness's term and the two are a majority. A later leader needs the vote
    /// of one of them, so none was elected when the reads began.
    async fn witnessed(&self, witness: Witness) -> Option<LogId> {
        let own_id = self.node_id;
        let commit_index = self.raft.with_raft_state(move |state| {
            let vote = state.vote_ref();
            let leads =
                state.server_state.is_leader() && vote.committed && vote.leader_id.term == witness.term;
            let voter_sets = state.membership_state.effective().membership().get_joint_config();
            let is_majority = voter_sets.iter().all(|voters| {
                2 * voters.iter().filter(|id| [own_id, witness.node_id].contains(id)).count() > voters.len()
            });
            // Until it has committed an entry of its own, a leader does not know all earlier commits.
            let committed =
                state.local_committed().filter(|id| id.committed_leader_id().term == witness.term);
            committed.filter(|_| leads && is_majority).copied()
        });
        commit_index.await.ok().flatten()
    }

    /// A read index of this node as the leader.
    pub(super) async fn as_leader(&self) -> ReadIndexResult {
        timeout(ROUND_TIMEOUT * 2, self.own.find()).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Like [`Self::as_leader`], but batched with other callers, which adds up to 200 ms.
    pub(super) async fn as_leader_batched(&self) -> ReadIndexResult {
        timeout(ROUND_TIMEOUT * 2, self.batched.find()).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// A view that contains everything that was acknowledged before the call.
    pub(super) async fn linearizable(&self, deadline: Instant) -> Result<Arc<View>, ReadError> {
        let mut last = timed_out();
        let index = loop {
            match timeout_at(deadline, self.any.find()).await {
                Err(_) => return Err(last),
                Ok(Ok(log_id)) => break log_id.index(),
                Ok(Err(ReadError::Stopped)) => return Err(ReadError::Stopped),
                Ok(Err(error)) => last = error,
            }
            if timeout_at(deadline, sleep(RETRY_PAUSE)).await.is_err() {
                return Err(last);
            }
        };
        self.replica.wait_applied_index(index, deadline).await.map_err(|error| match error {
            WaitError::Timeout { revision } => ReadError::Behind { revision },
            WaitError::Stopped => ReadError::Stopped,
        })
    }
}

fn timed_out() -> ReadError {
    ReadError::NoLeader("timed out waiting for a response".to_owned())
}

async fn own_round(raft: Raft<TypeConfig, StateMachine>) -> ReadIndexResult {
    // Require a quorum's response to a new heartbeat. Never use the lease.
    let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(ROUND_TIMEOUT);
    let round = timeout(ROUND_TIMEOUT * 2, raft.get_read_linearizer(option)).await;
    match round {
        Ok(Ok(linearizer)) => Ok(*linearizer.read_log_id().log_id()),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
            Err(ReadError::NoLeader("the contacted node is not the leader".to_owned()))
        }
        Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
            Err(ReadError::NoLeader("the leader cannot reach a majority".to_owned()))
        }
        Ok(Err(RaftError::Fatal(_))) => Err(ReadError::Stopped),
        Err(_) => Err(timed_out()),
    }
}

async fn any_round(
    raft: Raft<TypeConfig, StateMachine>,
    peers: Arc<Peers>,
    own: Rounds,
    changes: LeaderChanges,
) -> ReadIndexResult {
    let Some((leader, member)) = known_leader(&raft) else {
        return Err(ReadError::NoLeader("no leader is known".to_owned()));
    };
    if leader == peers.local().node_id {
        return own.find().await;
    }
    let failed = |why: String| ReadError::NoLeader(format!("the leader, {member}: {why}"));
    let mut client =
        peers.client(&member.peer_address, Some(leader)).map_err(|error| failed(error.to_string()))?;
    let ask = async {
        // The metrics may lag behind a vote that this node has granted.
        let term = raft.with_raft_state(|state| state.vote_ref().leader_id.term).await.ok();
        client.read_index(ReadIndexRequest { term }).await
    };
    let response = tokio::select! {
        response = timeout(ROUND_TIMEOUT, ask) => response,
        // A frozen leader closes no connection. All later reads wait for this round.
        () = changes.other_than(&raft, Some(leader)) => return Err(failed("lost leadership".to_owned())),
    };
    let response = response.map_err(|_| timed_out())?.map_err(|status| failed(reason(&status)))?;
    codec::decode(&response.into_inner().log_id).map_err(|error| failed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_read_does_not_wait_for_a_slow_round_that_began_before_it() {
        const ROUND: Duration = Duration::from_millis(100);
        let round = || async {
            sleep(ROUND).await;
            Err(timed_out())
        };
        let cancel = CancellationToken::new();
        let rounds = Rounds::start(
            &TaskTracker::new(),
            &FatalFault::default(),
            cancel.clone(),
            CONCURRENT_ROUNDS,
            round,
        );
        let read = async |after: u64| {
            sleep(Duration::from_millis(after)).await;
            let began = Instant::now();
            rounds.find().await.unwrap_err();
            began.elapsed()
        };
        let times = futures::future::join_all([0, 1, 35, 36].map(read)).await;
        assert!(times.iter().all(|time| (ROUND..=ROUND + STAGGER).contains(time)), "{times:?}");
        cancel.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn retries_to_an_unresponsive_leader_are_rate_limited() {
        let tasks = TaskTracker::new();
        let cancel = CancellationToken::new();
        let asked = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&asked);
        let rounds =
            Rounds::start(&tasks, &FatalFault::default(), cancel.clone(), CONCURRENT_ROUNDS, move || {
                count.fetch_add(1, Ordering::Relaxed);
                async { Err(ReadError::NoLeader("its port refuses".to_owned())) }
            });
        let readers = (0..200).map(|number| {
            let rounds = rounds.clone();
            async move {
                // Stagger the readers.
                sleep(Duration::from_micros(100 * number)).await;
                for _ in 0..10 {
                    assert!(rounds.find().await.is_err());
                    sleep(RETRY_PAUSE).await;
                }
            }
        });
        let began = Instant::now();
        futures::future::join_all(readers).await;
        let intervals = began.elapsed().as_millis() / RETRY_PAUSE.as_millis();
        let asked = asked.load(Ordering::Relaxed);
        assert!(u128::from(asked) <= intervals + 1, "{asked} times in {intervals} intervals");
        cancel.cancel();
        tasks.close();
        tasks.wait().await;
    }
}
