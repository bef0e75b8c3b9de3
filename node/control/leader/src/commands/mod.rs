//! Routes commands to the decider: this node's if it leads, or else the leader's. A command is retried with
//! the same request id until it is decided or its deadline passes.

mod forwarder;
mod link;

use std::sync::Arc;
use std::time::Duration;

pub use forwarder::CommandForwarder;
use link::Link;
use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_log::storage::space::LowDisks;
use sandkeeper_statemachine::{Outcome, Rejection, Request, RequestId, Term, check_cluster_version};
use sandkeeper_telemetry::trace::Span;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::decider::{Answer, Full, QueueSender, Refusal, Undecided};

/// The first backoff before an undecided command is retried. A leadership transfer takes only milliseconds.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
/// The maximum backoff, about one step of an election. Each backoff is 1.5 times the previous one.
const LONGEST_PAUSE: Duration = Duration::from_millis(20);

/// The name of both spans of a forwarded command.
const FORWARD_SPAN: &str = "forward";

/// Why a command has no outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SubmitError {
    /// The caller's fault; deterministic.
    #[error("{0}")]
    Rejected(Rejection),
    /// Not known to be decided by the deadline. It may be retried with the same request id.
    #[error("{0}")]
    Unavailable(String),
    /// The leader is overloaded.
    #[error("{0}")]
    Overloaded(String),
    /// The command is new work, and disk space is low.
    #[error("{0}")]
    DiskLow(LowDisks),
    /// The command triggers a bug, and would on any node.
    #[error(
        "this command triggered a bug in the control plane and changed nothing; please report it with the panic from \
         the leader's log"
    )]
    Panicked,
}

impl From<Refusal> for SubmitError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Rejected(rejection) => Self::Rejected(rejection),
            Refusal::DiskLow(low) => Self::DiskLow(low),
            Refusal::Panicked => Self::Panicked,
        }
    }
}

/// The leader's response to a forwarded command.
#[derive(Debug, Serialize, Deserialize)]
enum Forwarded {
    Answered(Result<Outcome, Rejection>),
    Undecided(String),
    Full,
    DiskLow(LowDisks),
    Panicked,
}

impl Forwarded {
    fn record_in(&self, span: &Span) {
        match self {
            Self::Answered(_) | Self::DiskLow(_) => {}
            Self::Undecided(_) => span.fail("undecided"),
            Self::Full => span.fail("overloaded"),
            Self::Panicked => span.fail("panicked"),
        }
    }
}

impl From<Result<Answer, Full>> for Forwarded {
    fn from(response: Result<Answer, Full>) -> Self {
        match response {
            Ok(Ok(Ok(outcome))) => Self::Answered(Ok(outcome)),
            Ok(Ok(Err(Refusal::Rejected(rejection)))) => Self::Answered(Err(rejection)),
            Ok(Ok(Err(Refusal::DiskLow(low)))) => Self::DiskLow(low),
            Ok(Ok(Err(Refusal::Panicked))) => Self::Panicked,
            Ok(Err(Undecided(why))) => Self::Undecided(why),
            Err(Full) => Self::Full,
        }
    }
}

/// Submits commands. Cheap to clone.
#[derive(Clone)]
pub struct Commands {
    inner: Arc<Inner>,
}

struct Inner {
    queue: QueueSender,
    raft: RaftNode,
    link: Link,
    stop: CancellationToken,
}

impl Commands {
    /// `queue` leads to this node's decider. Links to other nodes run in `tasks` until `stop`.
    pub fn new(queue: QueueSender, raft: RaftNode, stop: CancellationToken, tasks: TaskTracker) -> Self {
        let link = Link::new(Arc::clone(raft.peers()), stop.clone(), tasks);
        Self { inner: Arc::new(Inner { queue, raft, link, stop }) }
    }

    /// Submits a command to the leader, which may be this node.
    ///
    /// # Errors
    /// If it is rejected, or not decided by `deadline`. The latter error describes this node's view of the cluster.
    pub async fn submit(
        &self,
        request: impl Into<Arc<Request>>,
        deadline: Instant,
    ) -> Result<Outcome, SubmitError> {
        let request = request.into();
        let mut pause = FIRST_PAUSE;
        loop {
            if let Some(why) = self.inner.raft.outside() {
                return Err(SubmitError::Unavailable(why.into()));
            }
            let leader = self.inner.raft.leader_id();
            let response = tokio::select! {
                () = self.inner.stop.cancelled() => {
                    return Err(SubmitError::Unavailable("this node is shutting down; use another node".into()));
                }
                response = timeout_at(deadline, self.attempt(&request, deadline)) => response,
            };
            let why = match response {
                Ok(Forwarded::Answered(Ok(outcome))) => return Ok(outcome),
                Ok(Forwarded::Answered(Err(rejection))) => return Err(SubmitError::Rejected(rejection)),
                Ok(Forwarded::DiskLow(low)) => return Err(SubmitError::DiskLow(low)),
                Ok(Forwarded::Panicked) => return Err(SubmitError::Panicked),
                Ok(Forwarded::Full) => return Err(SubmitError::Overloaded(Full.to_string())),
                Ok(Forwarded::Undecided(why)) => why,
                Err(_) if self.inner.raft.leader().is_none() => {
                    return Err(self.unavailable(&request, "no leader is known"));
                }
                Err(_) => return Err(self.unavailable(&request, "the leader did not respond in time")),
            };
            if Instant::now() + pause >= deadline {
                return Err(self.unavailable(&request, &why));
            }
            // A new leader is tried at once.
            let _ = timeout(pause, self.inner.raft.other_leader_than(leader)).await;
            pause = LONGEST_PAUSE.min(pause + pause / 2);
        }
    }

    /// Submits a command based on what this node observed as leader of `term`. It is decided here in that term, or
    /// not at all. It is never forwarded or retried, because the caller's next pass derives it again.
    ///
    /// # Errors
    /// If it is rejected or not decided.
    pub async fn submit_in_term(
        &self,
        term: Term,
        request: Request,
        deadline: Instant,
    ) -> Result<Outcome, SubmitError> {
        let response = self.inner.queue.push(request, deadline, Some(term));
        let response = response.map_err(|full| SubmitError::Overloaded(full.to_string()))?;
        match timeout_at(deadline, response).await {
            Ok(Ok(Ok(decision))) => decision.map_err(SubmitError::from),
            Ok(Ok(Err(Undecided(why)))) => Err(SubmitError::Unavailable(why)),
            Ok(Err(_)) => Err(SubmitError::Unavailable(dropped().to_string())),
            Err(_) => Err(SubmitError::Unavailable("not decided in time".into())),
        }
    }

    pub(crate) fn raft(&self) -> &RaftNode {
        &self.inner.raft
    }

    /// Whether this node has led in `term`, confirmed by a quorum, at some moment after this call. For heartbeats, which share it.
    pub(crate) async fn confirm_heartbeats(&self, term: Term) -> bool {
        self.inner.raft.confirm_heartbeats(term).await.is_ok()
    }

    async fn attempt(&self, request: &Arc<Request>, deadline: Instant) -> Forwarded {
        let Inner { queue, raft, .. } = &*self.inner;
        // A node that was just elected holds the command until its decider starts.
        if raft.leader_id() == Some(raft.local().node_id) {
            let queued = queue.push(Arc::clone(request), deadline, None);
            return match queued {
                Ok(response) => Forwarded::from(Ok(response.await.unwrap_or_else(|_| Err(dropped())))),
                Err(full) => Forwarded::from(Err(full)),
            };
        }
        // Boxed, because every caller's future would otherwise contain it.
        Box::pin(self.forward(request, deadline)).await
    }

    async fn forward(&self, request: &Arc<Request>, deadline: Instant) -> Forwarded {
        let Inner { raft, link, .. } = &*self.inner;
        // Wait for a leader without polling: thousands of commands would slow down the election.
        tokio::select! {
            biased;
            () = raft.other_leader_than(None) => {}
            why = raft.until_outside() => return Forwarded::Undecided(why.into()),
        }
        // An older leader could not even decode the request. A node that has applied nothing cannot tell.
        let version = raft.replica().look(|view| view.state.cluster_version());
        if let Err(rejection) = check_cluster_version(request, version)
            && version > 0
        {
            return Forwarded::Answered(Err(rejection));
        }
        match raft.leader() {
            Some((id, _)) if id == raft.local().node_id => {
                Forwarded::Undecided("this node was just elected".into())
            }
            Some((id, member)) => tokio::select! {
                response = link.send(id, &member, request, deadline) => response,
                // A hung leader closes no connection, so switch to its successor at once.
                () = raft.other_leader_than(Some(id)) => Forwarded::Undecided(format!("{member} lost leadership")),
            },
            None => Forwarded::Undecided("no leader is known".into()),
        }
    }

    /// The error for an undecided command, with this node's view of the cluster.
    fn unavailable(&self, request: &Request, why: &str) -> SubmitError {
        let status = self.inner.raft.status();
        let leader = self.inner.raft.leader().map_or_else(|| "unknown".to_owned(), |(_, member)| member.name);
        let again = request.id.as_ref().map_or_else(
            || "it is safe to retry".to_owned(),
            |caller| {
                let kept = Duration::from_nanos(caller.retention.unsigned_abs());
                // A stream retains its requests for as long as it exists.
                let within = if kept.is_zero() {
                    String::new()
                } else {
                    format!(" within {}", humantime::format_duration(kept))
                };
                format!("to learn the outcome, {}{within}", how_to_repeat(&caller.id))
            },
        );
        SubmitError::Unavailable(format!(
            "not decided in time: {why} (node {}, term {}, leader {leader}, {} members); {again}",
            status.member.name,
            status.term,
            status.members.len()
        ))
    }
}

/// How a caller can learn the outcome of a request.
pub fn how_to_repeat(id: &RequestId) -> String {
    match id {
        RequestId::Stream { sequence, .. } => format!("send the create with sequence {sequence} again"),
        _ => format!("send the same request with request_id {id}"),
    }
}

/// The error for a command whose reply channel was dropped.
fn dropped() -> Undecided {
    Undecided("the decider stopped".into())
}
