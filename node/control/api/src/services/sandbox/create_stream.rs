//! `CreateSandboxes`: a bidirectional stream of creates and their responses.
//!
//! Frozen: it gets fixes, but nothing new. Use concurrent `CreateSandbox` calls, which clients multiplex
//! (`services/multiplex/`), or `BatchCreateSandboxes`.
//!
//! Each stream has exactly one task, which reads creates, submits them to the decider and sends the
//! responses. Creates are pipelined up to the client's window, so that the decider can fill its entries. A
//! client that stops reading is backpressured and blocks nobody else. The cluster retains each response until
//! the client acknowledges it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{BoxStream, FuturesUnordered, StreamExt};
use prost::Message;
use sandkeeper_async::Backoff;
use sandkeeper_control_consensus::wall_clock::nanos;
use sandkeeper_proto::status::reason_of;
use sandkeeper_proto::v1::create_sandboxes_request::Message as Incoming;
use sandkeeper_proto::v1::create_sandboxes_response::Message as Outgoing;
use sandkeeper_proto::v1::streamed_answer::Result as StreamedResult;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::limits::STREAM_WINDOW;
use sandkeeper_statemachine::{Actor, Command, Outcome, Request as CoreRequest, StreamKey, StreamPosition};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout, timeout_at};
use tonic::Status;

use super::strong_key;
use crate::access::audit;
use crate::services::call::{DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE};
use crate::services::convert::sandbox::many::{Opening, in_stream, opening};
use crate::services::convert::{Retention, invalid};
use crate::services::event::watch::outgoing;
use crate::services::scope::{Namespaced, Scope};
use crate::services::status::{Problem, fault, refusal, rejected, shutting_down};
use crate::services::{Api, oversized};

/// The maximum number of create streams per node. With [`STREAM_BYTES`], it bounds their memory.
pub const MAX_CREATE_STREAMS: usize = 1_024;

/// The maximum bytes of in-flight creates per stream: a quarter of the decider's queue, or four of the
/// largest creates.
const STREAM_BYTES: usize = 4 * 1024 * 1024;
/// Responses queued for gRPC: enough to fill its buffers. Further ones wait in the task.
const QUEUED_RESPONSES: usize = 256;
/// The first backoff of a create when the decider's queue is full. It doubles, because thousands may be waiting.
const QUEUE_PAUSE: Duration = Duration::from_millis(5);
/// The maximum backoff. The queue takes much longer than this to drain.
const LONGEST_QUEUE_PAUSE: Duration = Duration::from_millis(160);
/// The maximum time to detect that a client has cancelled its stream.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(50);
/// The refusal reasons that end a stream.
const ENDS: [Reason; 2] = [Reason::StreamForgotten, Reason::StreamSuperseded];

type Requests = BoxStream<'static, Result<v1::CreateSandboxesRequest, Status>>;
type Responses = BoxStream<'static, Result<v1::CreateSandboxesResponse, Status>>;

impl Api {
    /// Serves a stream of creates.
    pub(in crate::services) fn create_stream(
        &self,
        requests: Requests,
        actor: Actor,
    ) -> Result<Responses, Status> {
        let parts = self.parts();
        if parts.stop.is_cancelled() {
            return Err(shutting_down());
        }
        let permit = self.inner.create_streams.take(&Scope::for_actor(&actor).share()).map_err(|full| {
            Problem::new(Reason::TooManyStreams, full.to_string()).retry_after(DEFAULT_DEADLINE).status()
        })?;
        let (responses, receiver) = mpsc::channel(QUEUED_RESPONSES);
        let (end, ended) = oneshot::channel();
        let api = self.clone();
        self.inner.tasks.spawn(audit::in_current_call(async move {
            let served = api.unless_cut_off(serve(api.clone(), requests, actor, responses)).await;
            if let Err(status) = served.flatten() {
                audit::log_if_refused(&status);
                // The caller may have disconnected.
                let _ = end.send(status);
            }
        }));
        Ok(outgoing(receiver, ended, permit))
    }
}

/// How long the cluster retains an idle stream client, and how often the serving node refreshes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClientRetention {
    retention: i64,
    every: Duration,
}

impl ClientRetention {
    /// Adds one refresh interval, so that the retention counts from the disconnect and not from the last refresh.
    fn new(retention: &Retention) -> Self {
        let every = (retention.caller / 4).max(Duration::from_secs(1));
        Self { retention: nanos(retention.caller.saturating_add(every)), every }
    }
}

/// Serves one stream until it ends. An error becomes the stream's final status.
async fn serve(
    api: Api,
    mut requests: Requests,
    actor: Actor,
    responses: mpsc::Sender<v1::CreateSandboxesResponse>,
) -> Result<(), Status> {
    let deadline = Instant::now() + DEFAULT_DEADLINE;
    let opened = async {
        let first = requests.next().await.transpose();
        let first = first.map_err(|status| oversized::exceeded_limit(&status).unwrap_or(status))?;
        let first = first.and_then(|first| first.message);
        let Some(Incoming::Open(mut open)) = first else {
            return Err(protocol_violation("the first message of a stream must be `open`"));
        };
        open.confine(&Scope::for_actor(&actor))?;
        let opening = opening(&open).map_err(rejected)?;
        open_stream(&api, opening, &actor, deadline).await
    };
    let opened = timeout_at(deadline, opened).await;
    let (key, position) = opened.map_err(|_| protocol_violation("timed out waiting for `open`"))??;
    let header = Some(api.header_written(position.opened));
    let acknowledged_below = position.acknowledged_below;
    let response = v1::CreateStreamOpened { header, window: STREAM_WINDOW, acknowledged_below };
    let response = v1::CreateSandboxesResponse { message: Some(Outgoing::Opened(response)) };
    if responses.send(response).await.is_err() {
        return Ok(());
    }
    let sequences = BTreeSet::new();
    let work = FuturesUnordered::new();
    let ready = VecDeque::new();
    let server = Server { api, actor, key, position, sequences, bytes: 0, work, ready, responses };
    server.run(requests).await
}

async fn open_stream(
    api: &Api,
    opening: Opening,
    actor: &Actor,
    deadline: Instant,
) -> Result<(StreamKey, StreamPosition), Status> {
    let Opening { stream, resume, acknowledged_below } = opening;
    let retention = ClientRetention::new(&api.parts().retention).retention;
    let key = stream.clone();
    let command = Command::OpenStream { stream, resume, acknowledged_below, retention };
    let request = CoreRequest { actor: actor.clone(), id: None, command };
    match api.submit(request, deadline).await? {
        Outcome::Stream(position) => Ok((key, position)),
        _ => Err(fault("unexpected outcome for opening a stream")),
    }
}

/// An open stream.
struct Server {
    api: Api,
    actor: Actor,
    key: StreamKey,
    position: StreamPosition,
    /// The sequences whose create or response is in flight.
    sequences: BTreeSet<u64>,
    /// The approximate bytes of in-flight creates, and of the responses that echo them.
    bytes: usize,
    work: FuturesUnordered<BoxFuture<'static, Done>>,
    /// Responses not yet passed to gRPC.
    ready: VecDeque<Ready>,
    responses: mpsc::Sender<v1::CreateSandboxesResponse>,
}

/// A response, and what its create counts towards [`STREAM_BYTES`].
struct Ready {
    create_bytes: usize,
    response: v1::StreamedAnswer,
}

/// A completed operation.
#[expect(clippy::large_enum_variant, reason = "all but a few are of the largest")]
enum Done {
    Create { sequence: u64, bytes: usize, result: Result<v1::CreateSandboxResponse, Status> },
    Kept(Result<Outcome, Status>),
}

impl Server {
    async fn run(mut self, mut requests: Requests) -> Result<(), Status> {
        let ClientRetention { retention, every } = ClientRetention::new(&self.api.parts().retention);
        let mut keep = interval_at(Instant::now() + every, every);
        keep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let responses = self.responses.clone();
        let mut open = true;
        let mut closed_after_last_response = false;
        while open || !self.sequences.is_empty() {
            let has_capacity = self.sequences.len() < STREAM_WINDOW as usize && self.bytes < STREAM_BYTES;
            tokio::select! {
                request = requests.next(), if open && has_capacity => match request {
                    Some(Ok(request)) => self.accept(request)?,
                    Some(Err(status)) => return match oversized::exceeded_limit(&status) {
                        Some(status) => Err(status),
                        // A malformed message. The error of a broken connection has a source.
                        None if std::error::Error::source(&status).is_none() => Err(protocol_violation(status.message())),
                        // The client is gone, so nobody waits for its creates.
                        None => Ok(()),
                    },
                    None => {
                        open = false;
                        closed_after_last_response = self.sequences.is_empty();
                    }
                },
                Some(done) = self.work.next(), if !self.work.is_empty() => self.done(done)?,
                permit = responses.reserve(), if !self.ready.is_empty() => {
                    let Ok(permit) = permit else { return Ok(()) };
                    if let Some(Ready { create_bytes, response }) = self.ready.pop_front() {
                        self.bytes -= create_bytes;
                        self.sequences.remove(&response.sequence);
                        permit.send(v1::CreateSandboxesResponse { message: Some(Outgoing::Answer(response)) });
                    }
                }
                _ = keep.tick() => self.work.push(self.keep(retention).map(Done::Kept).boxed()),
                () = responses.closed() => return Ok(()),
            }
        }
        // Cancelling also ends the input. Such a client misses the final status, and may resume as after a
        // disconnect.
        if closed_after_last_response && timeout(CANCEL_TIMEOUT, responses.closed()).await.is_err() {
            // The client closed the stream after receiving every response, so it is unlikely to resume.
            let last = self.keep(nanos(self.api.parts().retention.server));
            self.api.inner.tasks.spawn(last);
        }
        Ok(())
    }

    /// Accepts a create. An error means a protocol violation.
    fn accept(&mut self, request: v1::CreateSandboxesRequest) -> Result<(), Status> {
        let create = match request.message {
            Some(Incoming::Create(create)) => create,
            Some(Incoming::Open(_)) => {
                return Err(protocol_violation("received a second `open`; a stream can be opened only once"));
            }
            None => return Err(protocol_violation("a message must be `open` or `create`")),
        };
        let sequence = create.sequence;
        if sequence == 0 {
            return Err(protocol_violation("sequence numbers start at 1"));
        }
        let is_new = self.sequences.insert(sequence);
        if !is_new {
            return Err(protocol_violation(&format!(
                "sequence {sequence} was sent again before its response"
            )));
        }
        self.position.acknowledged_below = self.position.acknowledged_below.max(create.acknowledged_below);
        let bytes = create.encoded_len();
        match self.command(create) {
            Ok(request) => {
                self.bytes += bytes;
                self.work.push(submit_create(self.api.clone(), Arc::new(request), sequence, bytes).boxed());
                Ok(())
            }
            Err(status) => self.respond(sequence, 0, Err(status)),
        }
    }

    fn command(&self, mut wire: v1::StreamedCreate) -> Result<CoreRequest, Status> {
        if let Some(create) = &mut wire.create {
            create.confine(&Scope::for_actor(&self.actor))?;
            self.api.seal_in_stream(create, &self.key, wire.sequence)?;
        }
        in_stream(wire, &self.key, self.position, self.actor.clone()).map_err(rejected)
    }

    fn done(&mut self, done: Done) -> Result<(), Status> {
        match done {
            Done::Create { sequence, bytes, result } => self.respond(sequence, bytes, result),
            Done::Kept(Ok(_)) => Ok(()),
            Done::Kept(Err(status)) if is_end(&status) => Err(status),
            Done::Kept(Err(status)) => {
                // The next one is due long before the client is forgotten.
                tracing::debug!(client = %self.key.client, %status, "cannot refresh the retention of a create stream");
                Ok(())
            }
        }
    }

    /// Queues a response, or ends the stream with it.
    fn respond(
        &mut self,
        sequence: u64,
        bytes: usize,
        result: Result<v1::CreateSandboxResponse, Status>,
    ) -> Result<(), Status> {
        let result = match result {
            Ok(created) => {
                created.sandbox.iter().filter(|_| !created.duplicate).for_each(audit::log_create);
                StreamedResult::Created(created)
            }
            Err(status) if is_end(&status) => return Err(status),
            Err(status) => {
                audit::log_if_refused(&status);
                StreamedResult::Refusal(refusal(&status))
            }
        };
        self.ready.push_back(Ready {
            create_bytes: bytes,
            response: v1::StreamedAnswer { sequence, result: Some(result) },
        });
        Ok(())
    }

    /// Tells the cluster how long to retain the client from now on.
    fn keep(&self, retention: i64) -> impl Future<Output = Result<Outcome, Status>> + Send + 'static {
        let command = Command::KeepStream { stream: self.key.clone(), position: self.position, retention };
        let request = CoreRequest { actor: self.actor.clone(), id: None, command };
        let api = self.api.clone();
        async move { api.submit(request, Instant::now() + DEFAULT_DEADLINE).await }
    }
}

/// Submits one create. A full queue delays it, which backpressures the stream.
async fn submit_create(api: Api, request: Arc<CoreRequest>, sequence: u64, bytes: usize) -> Done {
    let strong = strong_key(&request).is_some();
    let deadline = Instant::now() + if strong { DEFAULT_LONG_DEADLINE } else { DEFAULT_DEADLINE };
    let mut backoff = Backoff::new(QUEUE_PAUSE, LONGEST_QUEUE_PAUSE);
    loop {
        let result = api.run_create(&request, deadline).await;
        let full = result.as_ref().is_err_and(|status| reason_of(status) == Reason::Overloaded);
        if full && Instant::now() + backoff.peek() < deadline {
            sleep(backoff.advance()).await;
            continue;
        }
        return Done::Create { sequence, bytes, result };
    }
}

fn is_end(status: &Status) -> bool {
    ENDS.contains(&reason_of(status))
}

/// The status for a client's protocol violation.
fn protocol_violation(text: &str) -> Status {
    rejected(invalid("message", text))
}
