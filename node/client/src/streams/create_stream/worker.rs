//! The task behind a create stream: it reopens the stream after failures, and resends creates that have no response.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::{StreamExt, stream};
use prost::Message as _;
use sandkeeper_proto::v1::create_sandboxes_request::Message as Outgoing;
use sandkeeper_proto::v1::create_sandboxes_response::Message as Incoming;
use sandkeeper_proto::v1::streamed_answer::Result as StreamedResult;
use sandkeeper_proto::{MAX_MESSAGE_BYTES, Reason, v1};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Code, Streaming};
use uuid::Uuid;

use super::{CreateAnswer, QUEUE};
use crate::client::{Client, Retry, Span};
use crate::error::{ClientError, Refusal, ServerFailure, ServerFailureKind};
use crate::failure::{Failure, MAX_RETRY_DELAY};
use crate::retry::attempts::{ATTEMPTS_PER_DEADLINE, Attempts, SHORTEST_ATTEMPT};
use crate::transport::connections::{CallSlot, Lease};

/// The pause before an undecided create is resent, unless the server suggests one.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The servers' message size limit, less the envelope.
const MAX_CREATE_BYTES: usize = MAX_MESSAGE_BYTES - 1024;
/// A server that is silent for this long may be partitioned, however long the caller's deadline is.
const LONGEST_SILENCE: Duration = Duration::from_secs(15);

/// A create from the caller, or why it must not be sent.
pub(super) type Create = Result<v1::CreateSandboxRequest, ClientError>;

/// A create without a response.
struct PendingCreate {
    create: v1::CreateSandboxRequest,
    since: Instant,
    /// [`Worker::unread`] at that time.
    unread: Duration,
}

/// The client's identity in the cluster, until the cluster forgets it.
struct Identity {
    client_id: Uuid,
    /// The local sequence number after which this identity's sequence numbers start.
    after: u64,
    /// Whether anything may have been sent. If so, the cluster must know this identity.
    used: bool,
}

impl Identity {
    fn new(after: u64) -> Self {
        Self { client_id: Uuid::new_v4(), after, used: false }
    }
}

pub(super) struct Worker {
    client: Client,
    namespace: String,
    identity: Identity,
    creates: mpsc::Receiver<Create>,
    responses: mpsc::Sender<Result<CreateAnswer, ClientError>>,
    /// How many creates have come from the caller.
    received: u64,
    /// The highest sequence whose send was attempted.
    sent: u64,
    /// Whether the caller has finished sending.
    finished: bool,
    pending: BTreeMap<u64, PendingCreate>,
    /// How many of them a healthy server responds to immediately.
    urgent: usize,
    /// Responses that the caller has not read.
    ready: VecDeque<CreateAnswer>,
    /// The total time during which nothing was received because the caller was not reading.
    unread: Duration,
    /// When the current such period began.
    full_since: Option<Instant>,
}

/// How long the server may take to close a finished stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An open stream.
struct OpenStream {
    server: usize,
    outbound: mpsc::Sender<v1::CreateSandboxesRequest>,
    inbound: Streaming<v1::CreateSandboxesResponse>,
    _slot: CallSlot,
    window: u64,
    /// Sequences that are to be sent.
    to_send: VecDeque<u64>,
    /// Sequences to resend, with the time at which each is due.
    retries: BTreeSet<(Instant, u64)>,
    /// Whether it has delivered a response.
    has_responded: bool,
    /// When it last delivered one, or was last idle.
    last_heard: Instant,
}

impl OpenStream {
    /// Closes the stream cleanly, so that the cluster forgets this client sooner than one that was cut off.
    async fn end(self) {
        let Self { outbound, mut inbound, _slot: slot, .. } = self;
        drop(outbound);
        // A timeout has the same effect as being cut off.
        let _ = timeout(CLOSE_TIMEOUT, async { while let Some(Ok(_)) = inbound.next().await {} }).await;
        drop(slot);
    }
}

impl Worker {
    pub(super) fn new(
        client: Client,
        namespace: String,
        creates: mpsc::Receiver<Create>,
        responses: mpsc::Sender<Result<CreateAnswer, ClientError>>,
    ) -> Self {
        Self {
            client,
            namespace,
            identity: Identity::new(0),
            creates,
            responses,
            received: 0,
            sent: 0,
            finished: false,
            pending: BTreeMap::new(),
            urgent: 0,
            ready: VecDeque::new(),
            unread: Duration::ZERO,
            full_since: None,
        }
    }

    /// Runs until every create has a response, the stream fails for good, or the caller stops receiving.
    pub(super) async fn run(mut self) {
        let responses = self.responses.clone();
        let mut stream = None;
        tokio::select! {
            () = self.work(&mut stream) => {}
            () = responses.closed() => {}
        }
        if let Some(open) = stream.filter(|_| self.pending.is_empty()) {
            open.end().await;
        }
    }

    /// `stream` holds the open stream, if any.
    async fn work(&mut self, stream: &mut Option<OpenStream>) {
        let client = self.client.clone();
        let mut attempts = Attempts::new(&client);
        loop {
            if self.pending.is_empty() {
                if !self.wait_for_create().await {
                    return;
                }
                // The deadline starts when there is something to send.
                attempts.restart();
            }
            let failed = match self.open(&attempts).await {
                Ok(open) => {
                    let open = stream.insert(open);
                    let Some(failed) = self.serve(open).await else { return };
                    if open.has_responded {
                        attempts.server = open.server;
                        attempts.restart();
                    }
                    *stream = None;
                    failed
                }
                Err(failed) => failed,
            };
            let failed = superseded_by_itself(failed);
            let has_new_id = self.renew_id_if_forgotten(&failed);
            if has_new_id {
                continue;
            }
            if self.pending.is_empty() && !matches!(failed, Failure::Refused(_)) {
                // Nothing is pending. The next create opens a new stream.
                continue;
            }
            if let Err(error) = attempts.failed(failed, Retry::SameId).await {
                for last in self.ready.drain(..).map(Ok).chain([Err(error)]) {
                    // The caller may have gone.
                    let _ = self.responses.send(last).await;
                }
                return;
            }
        }
    }

    /// Waits until there is something to send. Returns `false` if there never will be.
    async fn wait_for_create(&mut self) -> bool {
        while self.pending.is_empty() {
            while let Some(response) = self.ready.pop_front() {
                if self.responses.send(Ok(response)).await.is_err() {
                    return false;
                }
            }
            match self.creates.recv().await {
                Some(create) => {
                    self.enqueue(create);
                }
                None => return false,
            }
        }
        true
    }

    /// Returns the sequence number of the create.
    fn enqueue(&mut self, create: Create) -> u64 {
        self.received += 1;
        let create = match create.and_then(within_size_limit) {
            Ok(create) => create,
            Err(error) => {
                self.buffer(CreateAnswer { sequence: self.received, result: Err(error) });
                return self.received;
            }
        };
        self.urgent += usize::from(is_urgent(&create));
        self.pending
            .insert(self.received, PendingCreate { create, since: Instant::now(), unread: self.unread });
        self.received
    }

    /// Switches to a new ID if the cluster forgot this client while it had nothing in flight. Returns whether it did.
    fn renew_id_if_forgotten(&mut self, failed: &Failure) -> bool {
        let forgotten = matches!(failed, Failure::Refused(ClientError::Refused(refusal))
            if refusal.known_reason() == Reason::StreamForgotten);
        let unsent = self.pending.keys().next().is_none_or(|first| *first > self.sent);
        if forgotten && unsent {
            let first = self.pending.keys().next().copied().unwrap_or(self.received + 1);
            self.identity = Identity::new(first - 1);
        }
        forgotten && unsent
    }

    async fn open(&mut self, attempts: &Attempts<'_>) -> Result<OpenStream, Failure> {
        let server = self.client.server(attempts.server).clone();
        let budget = attempts.budget(Span::Stream);
        let (outbound, mut receiver) = mpsc::channel(QUEUE);
        let open = v1::OpenCreateStream {
            client_id: self.identity.client_id.to_string(),
            namespace: self.namespace.clone(),
            resume: self.identity.used,
            acknowledged_below: if self.identity.used { self.acknowledged_below() } else { 0 },
        };
        let open = v1::CreateSandboxesRequest { message: Some(Outgoing::Open(open)) };
        let Lease { channel, slot } = server.connections.lease();
        let channel = self.client.metadata.attach(channel);
        let opening = async {
            let _ = outbound.send(open).await;
            let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
            let response = crate::transport::stubs::sandbox(channel).create_sandboxes(requests).await;
            let mut inbound =
                response.map_err(|status| Failure::from_status(&server.address, &status))?.into_inner();
            let first = inbound.next().await.transpose();
            match first
                .map_err(|status| Failure::from_status(&server.address, &status))?
                .and_then(|first| first.message)
            {
                Some(Incoming::Opened(opened)) => Ok((inbound, opened.window)),
                _ => Err(ended(&server.address)),
            }
        };
        let opened = timeout(budget, opening).await;
        let (inbound, window) = opened.map_err(|_| Failure::timed_out(&server.address, budget))??;
        // The cluster deduplicates, so every pending create is sent again.
        let to_send = self.pending.keys().copied().collect();
        Ok(OpenStream {
            server: attempts.server,
            outbound,
            inbound,
            _slot: slot,
            window,
            to_send,
            retries: BTreeSet::new(),
            has_responded: false,
            last_heard: Instant::now(),
        })
    }

    /// Sends and receives until the stream breaks, and returns the failure. Returns `None` if the work is done or the
    /// caller has gone.
    async fn serve(&mut self, open: &mut OpenStream) -> Option<Failure> {
        let responses = self.responses.clone();
        let outbound = open.outbound.clone();
        let idle_timeout =
            (self.client.deadline() / ATTEMPTS_PER_DEADLINE).clamp(SHORTEST_ATTEMPT, LONGEST_SILENCE);
        let address = self.client.server(open.server).address.clone();
        loop {
            if self.finished && self.pending.is_empty() && self.ready.is_empty() {
                return None;
            }
            let next = self.received + 1 - self.identity.after;
            // Locally refused creates take no window slot, but their responses also wait for the caller.
            let has_capacity = self.ready.len() < 2 * QUEUE && next < self.acknowledged_below() + open.window;
            let next_retry = open.retries.first().map(|(at, _)| *at);
            tokio::select! {
                create = self.creates.recv(), if !self.finished && has_capacity && open.to_send.len() < QUEUE => {
                    match create {
                        Some(create) => {
                            if self.urgent == 0 {
                                open.last_heard = Instant::now();
                            }
                            let sequence = self.enqueue(create);
                            open.to_send.push_back(sequence);
                        }
                        None => self.finished = true,
                    }
                }
                permit = outbound.reserve(), if !open.to_send.is_empty() => {
                    let Ok(permit) = permit else { return Some(ended(&address)) };
                    if let Some(message) = open.to_send.pop_front().and_then(|sequence| self.prepare_send(sequence)) {
                        permit.send(message);
                    }
                }
                message = open.inbound.next(), if self.ready.len() < QUEUE => match message {
                    Some(Ok(v1::CreateSandboxesResponse { message: Some(Incoming::Answer(response)) })) => {
                        self.handle_response(response, open, &address);
                    }
                    Some(Ok(_)) | None => return Some(ended(&address)),
                    Some(Err(status)) => return Some(Failure::from_status(&address, &status)),
                },
                permit = responses.reserve(), if !self.ready.is_empty() => {
                    let permit = permit.ok()?;
                    if self.ready.len() <= QUEUE
                        && let Some(since) = self.full_since.take()
                    {
                        // The silence was caused by the caller not reading.
                        open.last_heard = Instant::now();
                        self.unread += since.elapsed();
                    }
                    if let Some(response) = self.ready.pop_front() {
                        permit.send(Ok(response));
                    }
                }
                () = sleep_until(next_retry.unwrap_or_else(Instant::now)), if next_retry.is_some() => {
                    open.to_send.extend(open.retries.pop_first().map(|(_, sequence)| sequence));
                }
                // The server may be partitioned or hung, so try another.
                () = sleep_until(open.last_heard + idle_timeout), if self.urgent > 0 && self.ready.len() < QUEUE => {
                    return Some(Failure::timed_out(&address, idle_timeout));
                }
            }
        }
    }

    /// The lowest sequence number without a response, as the cluster counts.
    fn acknowledged_below(&self) -> u64 {
        self.pending.keys().next().copied().unwrap_or(self.received + 1) - self.identity.after
    }

    /// The message for a create, which counts as sent from now on. `None` if it has a response already.
    fn prepare_send(&mut self, sequence: u64) -> Option<v1::CreateSandboxesRequest> {
        let acknowledged_below = self.acknowledged_below();
        let create = Some(self.pending.get(&sequence)?.create.clone());
        self.identity.used = true;
        self.sent = self.sent.max(sequence);
        let sequence = sequence - self.identity.after;
        let create = v1::StreamedCreate { sequence, acknowledged_below, create };
        Some(v1::CreateSandboxesRequest { message: Some(Outgoing::Create(create)) })
    }

    /// Passes a response to the caller, or schedules a retry.
    fn handle_response(&mut self, response: v1::StreamedAnswer, open: &mut OpenStream, address: &str) {
        let sequence = response.sequence + self.identity.after;
        let Some(known) = self.pending.get(&sequence) else { return };
        let result = match response.result {
            Some(StreamedResult::Created(created)) => Ok(created),
            Some(StreamedResult::Refusal(wire)) => {
                let refusal = Refusal::from_stream(address, wire);
                if is_transient(&refusal) {
                    let delay = refusal.retry_after.unwrap_or(RETRY_PAUSE);
                    // Time in which the caller did not read is not counted against the deadline.
                    let waited =
                        known.since.elapsed().saturating_sub(self.unread.saturating_sub(known.unread));
                    if waited + delay < self.client.deadline() {
                        open.retries.insert((Instant::now() + delay, sequence));
                        return;
                    }
                    Err(too_late(&self.client, refusal))
                } else {
                    Err(ClientError::Refused(Box::new(refusal)))
                }
            }
            None => {
                Err(ClientError::refused(address, &tonic::Status::data_loss("the response has no result")))
            }
        };
        open.has_responded = true;
        open.last_heard = Instant::now();
        self.urgent -= usize::from(is_urgent(&known.create));
        self.pending.remove(&sequence);
        self.buffer(CreateAnswer { sequence, result });
    }

    /// Buffers a response until the caller reads it. Receiving pauses while the buffer is full.
    fn buffer(&mut self, response: CreateAnswer) {
        self.ready.push_back(response);
        if self.ready.len() >= QUEUE {
            self.full_since.get_or_insert_with(Instant::now);
        }
    }
}

/// Only this client knows its ID, so "superseded" means that an abandoned open was decided after its replacement.
fn superseded_by_itself(failed: Failure) -> Failure {
    match failed {
        Failure::Refused(ClientError::Refused(refusal))
            if refusal.known_reason() == Reason::StreamSuperseded =>
        {
            Failure::transient(&refusal.server, ServerFailureKind::Unavailable, refusal.message)
        }
        other => other,
    }
}

/// An oversized create would fail the stream, and every other create on it.
fn within_size_limit(create: v1::CreateSandboxRequest) -> Create {
    if create.encoded_len() <= MAX_CREATE_BYTES {
        return Ok(create);
    }
    let status =
        tonic::Status::invalid_argument(format!("a create must be at most {MAX_CREATE_BYTES} bytes"));
    Err(ClientError::refused("the client", &status))
}

/// Whether a create gets its response immediately, not once the sandbox runs.
fn is_urgent(create: &v1::CreateSandboxRequest) -> bool {
    create.mode() != v1::Mode::Strong && create.template.is_empty()
}

/// Whether the same create may succeed shortly.
fn is_transient(refusal: &Refusal) -> bool {
    match refusal.code {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => true,
        Code::ResourceExhausted => refusal.retry_after.is_some_and(|delay| delay <= MAX_RETRY_DELAY),
        _ => false,
    }
}

fn too_late(client: &Client, refusal: Refusal) -> ClientError {
    let kind = match refusal.code {
        Code::DeadlineExceeded => ServerFailureKind::TimedOut,
        _ => ServerFailureKind::Unavailable,
    };
    let failures = vec![ServerFailure { server: refusal.server, kind, message: refusal.message }];
    ClientError::Deadline { deadline: client.deadline(), failures, request_id: None }
}

fn ended(address: &str) -> Failure {
    Failure::transient(address, ServerFailureKind::Unavailable, "the server closed the stream".to_owned())
}

#[cfg(test)]
mod tests {
    use tonic::Status;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    fn refused(reason: &str) -> Failure {
        let details = ErrorDetails::with_error_info(reason, "sandkeeper", []);
        let status = Status::with_error_details(Code::FailedPrecondition, "no", details);
        Failure::from_status("n1", &status)
    }

    /// An oversized create is refused locally, and the others proceed.
    #[tokio::test]
    async fn an_oversized_create_is_not_sent() {
        let client = Client::builder().servers(["n1:1"]).build().unwrap();
        let (_creates, receiver) = mpsc::channel(1);
        let (responses, _receiver) = mpsc::channel(1);
        let mut worker = Worker::new(client, String::new(), receiver, responses);
        worker.enqueue(Ok(v1::CreateSandboxRequest {
            args: vec!["x".repeat(MAX_CREATE_BYTES)],
            ..Default::default()
        }));
        worker.enqueue(Ok(v1::CreateSandboxRequest::default()));
        let refused = worker.ready.pop_front().unwrap();
        assert!(refused.sequence == 1 && refused.result.unwrap_err().to_string().contains("at most"));
        assert!(worker.prepare_send(1).is_none() && worker.prepare_send(2).is_some());
    }

    /// A client may be idle for longer than the cluster remembers it. It can then take a new ID safely, unless a sent
    /// create has no response.
    #[tokio::test]
    async fn a_client_forgotten_while_idle_takes_a_new_id() {
        let client = Client::builder().servers(["n1:1"]).build().unwrap();
        let (_creates, receiver) = mpsc::channel(1);
        let (responses, _receiver) = mpsc::channel(1);
        let mut worker = Worker::new(client, String::new(), receiver, responses);
        for number in 1..=3 {
            worker.enqueue(Ok(v1::CreateSandboxRequest::default()));
            assert!(worker.prepare_send(number).is_some());
        }
        let before = worker.identity.client_id;
        assert!(
            !worker.renew_id_if_forgotten(&refused("STREAM_FORGOTTEN")),
            "what was sent may have been made"
        );
        worker.pending.clear();
        worker.enqueue(Ok(v1::CreateSandboxRequest::default()));
        assert!(!worker.renew_id_if_forgotten(&refused("STREAM_SUPERSEDED")));
        assert!(matches!(superseded_by_itself(refused("STREAM_SUPERSEDED")), Failure::Transient(_)));
        assert_eq!(worker.identity.client_id, before);
        assert!(worker.renew_id_if_forgotten(&refused("STREAM_FORGOTTEN")));
        assert_ne!(worker.identity.client_id, before);
        let Some(Outgoing::Create(create)) = worker.prepare_send(4).unwrap().message else {
            panic!("a create")
        };
        assert_eq!((create.sequence, create.acknowledged_below), (1, 1), "the new client counts from 1");
    }
}
