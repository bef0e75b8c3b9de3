//! The client and its retry loop: failover, backoff and deadlines.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::connections::Connections;
use crate::error::{AGENT_NOT_CONNECTED, ClientError, Failure, ServerFailure, ServerFailureKind};

/// The pause after the first round over all servers; it doubles each round. It is short because an election takes a
/// few hundred milliseconds, and the rest of the pause adds to the caller's latency.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// The longest pause between rounds. Jitter adds up to as much again, so that callers do not all return at once after
/// a long outage.
const BACKOFF_MAX: Duration = Duration::from_millis(125);
/// An attempt of a short call gets a third of the deadline, leaving the rest for other servers if one hangs.
pub(crate) const SHARE_OF_ONE_TRY: u32 = 3;
/// The minimum time for an attempt, deadline permitting, because an fsync on a busy disk is slow.
pub(crate) const SHORTEST_TRY: Duration = Duration::from_secs(1);

/// The default time limit for a call that waits for a checkpoint to be uploaded.
pub const DEFAULT_UPLOAD_DEADLINE: Duration = Duration::from_mins(30);

/// Which server a call tries first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Selection {
    /// The server that responded last; initially the first in the list.
    #[default]
    Sticky,
    /// Each call starts with the next server in the list.
    RoundRobin,
}

/// A control node and the connections to it.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) connections: Connections,
}

/// A client for one cluster. It is cheap to clone, and clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    servers: Arc<[Server]>,
    /// The server that the next call begins with (modulo their number).
    preferred: Arc<AtomicUsize>,
    /// Whether any server has ever responded. After that, refused connections suggest a restart.
    reached: Arc<AtomicBool>,
    deadline: Duration,
    upload_deadline: Duration,
    pub(crate) selection: Selection,
    unreachable_after: Option<Duration>,
}

/// Whether a call that may have been received can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// A read: it changes nothing.
    Always,
    /// A mutation with a request ID, which takes effect at most once.
    SameId,
    /// Only when it is certain that no server received it.
    NotSent,
}

/// The servers' maximum. A gRPC timeout also has only eight digits.
pub(crate) const LONGEST_TIMEOUT: Duration = Duration::from_hours(24);

/// How long a call is expected to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    /// The response is immediate, so a silent server is abandoned early.
    Short,
    /// The response waits for an event, so one attempt may last until the deadline.
    Long,
    /// A stream: the deadline is for its opening only.
    Stream,
    /// A stream that is slow to open.
    SlowStream,
}

impl Span {
    fn is_stream(self) -> bool {
        matches!(self, Self::Stream | Self::SlowStream)
    }
}

/// The retry and timeout policy of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    pub(crate) retry: Retry,
    pub(crate) span: Span,
}

impl Kind {
    pub(crate) const SHORT: Self = Self { retry: Retry::Always, span: Span::Short };
    pub(crate) const LONG: Self = Self { retry: Retry::Always, span: Span::Long };
    pub(crate) const ONCE: Self = Self { retry: Retry::NotSent, span: Span::Long };
    pub(crate) const SLOW_STREAM: Self = Self { retry: Retry::Always, span: Span::SlowStream };
}

impl Client {
    pub(crate) fn new(
        servers: Vec<Server>,
        deadline: Duration,
        selection: Selection,
        unreachable_after: Option<Duration>,
    ) -> Self {
        let preferred = Arc::new(AtomicUsize::new(0));
        Self {
            servers: servers.into(),
            preferred,
            reached: Arc::default(),
            deadline,
            upload_deadline: DEFAULT_UPLOAD_DEADLINE,
            selection,
            unreachable_after,
        }
    }

    /// Returns a clone with a different deadline for its calls.
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// Returns a clone with a different deadline for the calls that wait for a checkpoint to be uploaded:
    /// [`Self::checkpoint_volume`], [`Self::create_volume_snapshot`] and [`Self::fork`]. These calls get the longer of
    /// this deadline and the ordinary one. The default is [`DEFAULT_UPLOAD_DEADLINE`].
    pub fn with_upload_deadline(&self, upload_deadline: Duration) -> Self {
        Self { upload_deadline, ..self.clone() }
    }

    /// Returns the client and the policy for a call that may wait for an upload.
    pub(crate) fn for_upload(&self, waits: bool) -> (Self, Kind) {
        if waits {
            (self.with_deadline(self.deadline.max(self.upload_deadline)), Kind::LONG)
        } else {
            (self.clone(), Kind::SHORT)
        }
    }

    /// The time limit for a call, including retries.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// The addresses of the servers that calls may go to.
    pub fn servers(&self) -> impl Iterator<Item = &str> {
        self.servers.iter().map(|server| server.address.as_str())
    }

    /// Returns each server's address with a client that calls only that server, without failover.
    pub fn on_each_server(&self) -> Vec<(String, Self)> {
        self.servers.iter().map(|server| (server.address.clone(), self.only(server))).collect()
    }

    /// A client for one server, without failover.
    pub(crate) fn only(&self, server: &Server) -> Self {
        Self {
            servers: Arc::new([server.clone()]),
            preferred: Arc::default(),
            reached: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns a client that fails immediately if no server accepts a connection.
    pub(crate) fn gives_up_at_once(self) -> Self {
        Self { unreachable_after: Some(Duration::ZERO), ..self }
    }

    pub(crate) fn server(&self, index: usize) -> &Server {
        &self.servers[index % self.servers.len()]
    }

    pub(crate) fn server_count(&self) -> usize {
        self.servers.len()
    }

    pub(crate) fn first_server(&self) -> usize {
        match self.selection {
            Selection::Sticky => self.preferred.load(Ordering::Relaxed) % self.servers.len(),
            Selection::RoundRobin => self.preferred.fetch_add(1, Ordering::Relaxed) % self.servers.len(),
        }
    }

    pub(crate) fn prefer(&self, index: usize) {
        if self.selection == Selection::Sticky {
            self.preferred.store(index % self.servers.len(), Ordering::Relaxed);
        }
    }

    /// Sends `request` until it gets a response, is refused, or its deadline passes.
    pub(crate) async fn call<Req, Resp, F, Fut>(
        &self,
        kind: Kind,
        request: Req,
        send: F,
    ) -> Result<Resp, ClientError>
    where
        Req: Clone,
        F: Fn(Channel, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Resp>, Status>>,
    {
        self.call_at(kind, request, send).await.map(|(_, answer)| answer)
    }

    /// Like [`Self::call`], and also returns which server responded.
    pub(crate) async fn call_at<Req, Resp, F, Fut>(
        &self,
        kind: Kind,
        request: Req,
        send: F,
    ) -> Result<(usize, Resp), ClientError>
    where
        Req: Clone,
        F: Fn(Channel, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Resp>, Status>>,
    {
        let mut attempts = Attempts::new(self);
        loop {
            let budget = attempts.budget(kind.span);
            if budget.is_zero() {
                return Err(attempts.give_up());
            }
            let server = self.server(attempts.server);
            let mut message = Request::new(request.clone());
            // The timeout runs until the response begins.
            message.set_timeout(budget.min(LONGEST_TIMEOUT));
            let (channel, _slot) = if kind.span.is_stream() {
                (server.connections.dedicated(), None)
            } else {
                let (channel, place) = server.connections.take();
                (channel, Some(place))
            };
            let failure = match timeout(budget, send(channel, message)).await {
                Ok(Ok(answer)) => {
                    self.prefer(attempts.server);
                    self.reached.store(true, Ordering::Relaxed);
                    return Ok((attempts.server, answer.into_inner()));
                }
                Ok(Err(status)) => Failure::of(&server.address, &status),
                Err(_) => Failure::timed_out(&server.address, budget),
            };
            attempts.failed(failure, kind.retry).await?;
        }
    }
}

/// How long to keep trying after a server was last reachable, because a restart takes seconds.
pub(crate) const RESTART_ALLOWANCE: Duration = Duration::from_secs(30);

/// The attempts of one call: the next server, the failures so far and the remaining time.
pub(crate) struct Attempts<'a> {
    client: &'a Client,
    began: Instant,
    pub(crate) server: usize,
    /// Attempts since the last pause, which follows each round over all servers.
    in_round: usize,
    backoff: ExponentialBackoff,
    /// The last failure of each server, in the order in which they first failed.
    failures: Vec<ServerFailure>,
    /// A refusal that applies only to one server. It is returned if no other server does better.
    refusal: Option<ClientError>,
    /// Whether some server may have executed the request.
    sent: bool,
    /// When this call last reached a server.
    connected: Option<Instant>,
    /// Whether to keep trying while no server has a session with the agent.
    awaits_agent: bool,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        let backoff = ExponentialBuilder::default()
            .with_min_delay(BACKOFF_MIN)
            .with_max_delay(BACKOFF_MAX)
            .with_jitter()
            .without_max_times()
            .build();
        let server = client.first_server();
        Self {
            client,
            began: Instant::now(),
            server,
            in_round: 0,
            backoff,
            failures: Vec::new(),
            refusal: None,
            sent: false,
            connected: client.reached.load(Ordering::Relaxed).then(Instant::now),
            awaits_agent: false,
        }
    }

    /// The attempts of a call that needs an agent, which takes a moment to reconnect after its own or a node's restart.
    pub(crate) fn through_agent(client: &'a Client) -> Self {
        Self { awaits_agent: true, ..Self::new(client) }
    }

    /// Clears the failures and restarts the deadline, keeping the same server.
    pub(crate) fn restart(&mut self) {
        let server = self.server;
        *self = Self::new(self.client);
        self.server = server;
    }

    fn left(&self) -> Duration {
        self.client.deadline.saturating_sub(self.began.elapsed())
    }

    /// The time that the next try may take.
    pub(crate) fn budget(&self, span: Span) -> Duration {
        let left = self.left();
        match span {
            Span::Long | Span::SlowStream => left,
            Span::Short | Span::Stream => left.min(SHORTEST_TRY.max(self.client.deadline / SHARE_OF_ONE_TRY)),
        }
    }

    /// Records a failure and waits until the next attempt is due, or returns the final error.
    pub(crate) async fn failed(&mut self, failure: Failure, retry: Retry) -> Result<(), ClientError> {
        if !matches!(&failure, Failure::Transient { failure, .. } if failure.kind == ServerFailureKind::NotConnected)
        {
            self.connected = Some(Instant::now());
        }
        let retry_after = match failure {
            Failure::Refused(error) => return Err(error),
            Failure::Faulty(error) if retry == Retry::NotSent => return Err(error),
            Failure::Elsewhere(error) | Failure::Faulty(error) => {
                tracing::debug!(%error, "request refused, trying another server");
                self.refusal = Some(error);
                None
            }
            Failure::Transient { failure, retry_after } => {
                let ServerFailure { server, kind, message } = &failure;
                tracing::debug!(%server, ?kind, error = %message, "attempt failed");
                let sent = *kind != ServerFailureKind::NotConnected;
                self.note(failure);
                self.sent |= sent && retry == Retry::SameId;
                if sent && retry == Retry::NotSent {
                    // Another server's refusal says nothing about what this server did.
                    self.refusal = None;
                    return Err(self.give_up());
                }
                retry_after
            }
        };
        self.server = (self.server + 1) % self.client.server_count();
        self.client.prefer(self.server);
        self.in_round += 1;
        if self.in_round < self.client.server_count() && retry_after.is_none() {
            return Ok(());
        }
        let is_final =
            |refusal: &ClientError| !self.awaits_agent || refusal.reason() != Some(AGENT_NOT_CONNECTED);
        if self.refusal.as_ref().is_some_and(is_final) || self.nobody_listens() {
            return Err(self.give_up());
        }
        self.in_round = 0;
        // The backoff has no attempt limit, so there is always a next delay.
        let delay = self.backoff.next().unwrap_or(BACKOFF_MAX).max(retry_after.unwrap_or_default());
        if delay >= self.left() {
            return Err(self.give_up());
        }
        sleep(delay).await;
        Ok(())
    }

    fn note(&mut self, failure: ServerFailure) {
        match self.failures.iter_mut().find(|known| known.server == failure.server) {
            // Keep the server's earlier error, which is more informative than a timeout at the deadline.
            Some(known)
                if failure.is_silence()
                    && !known.is_silence()
                    && known.kind != ServerFailureKind::NotConnected => {}
            Some(known) => *known = failure,
            None => self.failures.push(failure),
        }
    }

    /// Whether no server has accepted a connection for `unreachable_after`.
    fn nobody_listens(&self) -> bool {
        let refused = self.failures.len() == self.client.server_count()
            && self.failures.iter().all(|failure| failure.kind == ServerFailureKind::NotConnected);
        let Some(limit) = self.client.unreachable_after.filter(|_| refused) else { return false };
        match self.connected {
            None => self.began.elapsed() >= limit,
            Some(connected) => connected.elapsed() >= limit.max(RESTART_ALLOWANCE),
        }
    }

    pub(crate) fn give_up(&mut self) -> ClientError {
        if let Some(refusal) = self.refusal.take() {
            return refusal;
        }
        let failures = std::mem::take(&mut self.failures);
        let silent = failures.iter().any(|failure| failure.kind == ServerFailureKind::TimedOut);
        // An earlier attempt may have taken effect, even if no server accepts connections any more.
        let forgotten =
            self.sent && failures.iter().all(|failure| failure.kind == ServerFailureKind::NotConnected);
        if silent || forgotten || failures.is_empty() {
            ClientError::Deadline { deadline: self.client.deadline, failures, request_id: None }
        } else {
            ClientError::Unreachable(failures)
        }
    }
}
