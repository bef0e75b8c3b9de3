//! Receives commands that other nodes forward to this node's decider.

use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered, StreamExt};
use sandkeeper_control_consensus::raft::codec;
use sandkeeper_control_consensus::raft::peer_service::Forwarder;
use sandkeeper_proto::internal::{ForwardRequest, ForwardResponse};
use sandkeeper_statemachine::{Rejection, Request};
use sandkeeper_telemetry::trace::{Span, SpanKind};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Status, Streaming};

use super::{FORWARD_SPAN, Forwarded, dropped};
use crate::decider::{MAX_QUEUED_COMMANDS, QueueSender};

/// The longest that a command waits here, whatever the sender's deadline.
const MAX_DEADLINE: Duration = Duration::from_secs(24 * 3600);

/// The capacity of the response queue for one node.
const QUEUED_RESPONSES: usize = 256;
/// The maximum response size: a peer's message limit, less the envelope.
const MAX_RESPONSE_BYTES: usize = codec::MAX_MESSAGE_BYTES - 1024;

/// The leader's half of forwarding.
pub struct CommandForwarder {
    queue: QueueSender,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl CommandForwarder {
    /// Submits forwarded commands to `queue`.
    pub fn new(queue: QueueSender, stop: CancellationToken, tasks: TaskTracker) -> Self {
        Self { queue, stop, tasks }
    }
}

impl Forwarder for CommandForwarder {
    fn forward(
        &self,
        requests: Streaming<ForwardRequest>,
    ) -> BoxStream<'static, Result<ForwardResponse, Status>> {
        let (responses, receiver) = mpsc::channel(QUEUED_RESPONSES);
        let queue = self.queue.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = serve(requests, &queue, &responses) => {}
            }
        });
        ReceiverStream::new(receiver).boxed()
    }
}

async fn serve(
    mut requests: Streaming<ForwardRequest>,
    queue: &QueueSender,
    responses: &mpsc::Sender<Result<ForwardResponse, Status>>,
) {
    let mut waiting = FuturesUnordered::new();
    loop {
        tokio::select! {
            request = requests.next(), if waiting.len() < MAX_QUEUED_COMMANDS => match request {
                Some(Ok(request)) => waiting.push(decide(request, queue)),
                _ => return,
            },
            Some(response) = waiting.next(), if !waiting.is_empty() => {
                if responses.send(Ok(response)).await.is_err() {
                    return;
                }
            }
        }
    }
}

async fn decide(request: ForwardRequest, queue: &QueueSender) -> ForwardResponse {
    let deadline = Instant::now() + Duration::from_millis(request.deadline_millis).min(MAX_DEADLINE);
    let span = Span::from_traceparent(&request.traceparent).child(SpanKind::Server, FORWARD_SPAN);
    let response = match sandkeeper_statemachine::decode::<Request>(&request.command) {
        Err(error) => Forwarded::Undecided(format!("the leader cannot decode the command: {error}")),
        Ok(command) if !command.is_forwardable() => {
            tracing::warn!(actor = %command.actor, "access denied: a peer forwarded a command that only the leader gives");
            let why = "only a client's command can be forwarded".to_owned();
            Forwarded::Answered(Err(Rejection::PermissionDenied(why)))
        }
        Ok(command) => match span.in_scope(|| queue.push(command, deadline, None)) {
            Ok(response) => Forwarded::from(Ok(response.await.unwrap_or_else(|_| Err(dropped())))),
            Err(full) => Forwarded::from(Err(full)),
        },
    };
    response.record_in(&span);
    let mut outcome = codec::encode(&response);
    if outcome.len() > MAX_RESPONSE_BYTES {
        // An oversized response would end the stream and fail every other command on it.
        let why = "the response is too large to forward; request less, or send the request to the leader"
            .to_owned();
        outcome = codec::encode(&Forwarded::Answered(Err(Rejection::FailedPrecondition(why))));
    }
    ForwardResponse { id: request.id, outcome }
}
