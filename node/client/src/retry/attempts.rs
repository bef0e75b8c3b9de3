//! The retry loop: failover, backoff and deadlines.

use std::sync::atomic::Ordering;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use sandkeeper_proto::Reason;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use crate::client::{Client, Kind, LONGEST_TIMEOUT, Retry, Span};
use crate::error::{ClientError, ServerFailure, ServerFailureKind};
use crate::failure::Failure;
use crate::transport::connections::{Lease, Served};
use crate::transport::metadata::Transport;

/// The pause after the first round over all servers; it doubles each round. It is short because an election takes a
/// few hundred milliseconds, and the rest of the pause adds to the caller's latency.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// The longest pause between rounds. Jitter adds up to as much again, so that callers do not all return at once after
/// a long outage.
const BACKOFF_MAX: Duration = Duration::from_millis(125);
/// An attempt of a short call gets a third of the deadline, leaving the rest for other servers if one hangs.
pub(crate) const ATTEMPTS_PER_DEADLINE: u32 = 3;
/// The minimum time for an attempt, deadline permitting, because an fsync on a busy disk is slow.
pub(crate) const SHORTEST_ATTEMPT: Duration = Duration::from_secs(1);

impl Client {
    /// Sends `request` until it gets a response, is refused, or its deadline passes.
    pub(crate) async fn call<Req, Resp, F, Fut>(
        &self,
        kind: Kind,
        request: Req,
        send: F,
    ) -> Result<Resp, ClientError>
    where
        Req: Clone,
        F: Fn(Transport, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Resp>, Status>>,
    {
        self.call_at(kind, request, send).await.map(|served| served.response)
    }

    /// Like [`Self::call`], and also returns which server responded.
    pub(crate) async fn call_at<Req, Resp, F, Fut>(
        &self,
        kind: Kind,
        request: Req,
        send: F,
    ) -> Result<Served<Resp>, ClientError>
    where
        Req: Clone,
        F: Fn(Transport, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Resp>, Status>>,
    {
        self.keep_calling(Attempts::new(self), kind, request, send).await
    }

    /// Like [`Self::call_at`], for a call that may have made an attempt already.
    pub(crate) async fn keep_calling<Req, Resp, F, Fut>(
        &self,
        mut attempts: Attempts<'_>,
        kind: Kind,
        request: Req,
        send: F,
    ) -> Result<Served<Resp>, ClientError>
    where
        Req: Clone,
        F: Fn(Transport, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Resp>, Status>>,
    {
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
                let Lease { channel, slot } = server.connections.lease();
                (channel, Some(slot))
            };
            let failure = match timeout(budget, send(self.metadata.attach(channel), message)).await {
                Ok(Ok(response)) => {
                    self.prefer(attempts.server);
                    self.reached.store(true, Ordering::Relaxed);
                    return Ok(Served { server: attempts.server, response: response.into_inner() });
                }
                Ok(Err(status)) => Failure::from_status(&server.address, &status),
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
    /// The refusal of the last attempt, if that exceeded a limit on the caller.
    throttled: Option<ClientError>,
    /// The servers whose last attempt failed because of the TLS settings, with the errors.
    misconfigured: Vec<(usize, ClientError)>,
    /// Whether some server may have executed the request.
    maybe_executed: bool,
    /// When this call last reached a server.
    last_reached: Option<Instant>,
    /// When a server last accepted a connection whose handshake then timed out.
    last_accepted: Option<Instant>,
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
        let server = client.pick_first_server();
        Self {
            client,
            began: Instant::now(),
            server,
            in_round: 0,
            backoff,
            failures: Vec::new(),
            refusal: None,
            throttled: None,
            misconfigured: Vec::new(),
            maybe_executed: false,
            last_reached: client.reached.load(Ordering::Relaxed).then(Instant::now),
            last_accepted: None,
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

    fn time_left(&self) -> Duration {
        self.client.deadline().saturating_sub(self.began.elapsed())
    }

    /// The time that the next attempt may take.
    pub(crate) fn budget(&self, span: Span) -> Duration {
        let left = self.time_left();
        match span {
            Span::Long | Span::SlowStream | Span::Task | Span::Resume => left,
            Span::Short | Span::Stream => {
                left.min(SHORTEST_ATTEMPT.max(self.client.deadline() / ATTEMPTS_PER_DEADLINE))
            }
        }
    }

    /// Records a failure and waits until the next attempt is due, or returns the final error.
    pub(crate) async fn failed(&mut self, failure: Failure, retry: Retry) -> Result<(), ClientError> {
        if failure.reached_server() {
            self.last_reached = Some(Instant::now());
        }
        self.misconfigured.retain(|(server, _)| *server != self.server);
        self.throttled = None;
        let retry_after = match failure {
            Failure::Refused(error) => return Err(error),
            Failure::Faulty(error) if retry == Retry::NotSent => return Err(error),
            Failure::Elsewhere(error) | Failure::Faulty(error) => {
                tracing::debug!(%error, "request refused, trying another server");
                self.refusal = Some(error);
                None
            }
            Failure::Throttled(error, delay) => {
                let is_unread = error.known_reason().is_throttling();
                if retry == Retry::NotSent && !is_unread {
                    return Err(error);
                }
                tracing::debug!(%error, ?delay, "request throttled");
                self.throttled = Some(error);
                Some(delay)
            }
            Failure::Tls(refusal) => {
                tracing::debug!(server = %refusal.server, error = %refusal.message, "TLS failed");
                let server = refusal.server.clone();
                let message = refusal.message.clone();
                self.record(ServerFailure { server, kind: ServerFailureKind::NotConnected, message });
                self.misconfigured.push((self.server, ClientError::Refused(refusal)));
                None
            }
            Failure::SlowHandshake(failure) => {
                tracing::debug!(server = %failure.server, error = %failure.message, "attempt failed");
                self.last_accepted = Some(Instant::now());
                self.record(failure);
                None
            }
            Failure::Transient(failure) => {
                let ServerFailure { server, kind, message } = &failure;
                tracing::debug!(%server, ?kind, error = %message, "attempt failed");
                let sent = *kind != ServerFailureKind::NotConnected;
                self.record(failure);
                self.maybe_executed |= sent && retry == Retry::SameId;
                if sent && retry == Retry::NotSent {
                    // Another server's refusal says nothing about what this server did.
                    self.refusal = None;
                    return Err(self.give_up());
                }
                None
            }
        };
        self.server = (self.server + 1) % self.client.server_count();
        self.client.prefer(self.server);
        self.in_round += 1;
        if self.in_round < self.client.server_count() && retry_after.is_none() {
            return Ok(());
        }
        if let Some(error) = self.take_permanent_tls_failure() {
            return Err(if self.maybe_executed { self.give_up() } else { error });
        }
        // A round is over. A refusal of any server now ends the call, unless its cause passes with time.
        let is_final = |refusal: &ClientError| match refusal.known_reason() {
            Reason::AgentNotConnected => !self.awaits_agent,
            reason => reason != Reason::EgressNotEnforced,
        };
        if self.refusal.as_ref().is_some_and(is_final) || self.is_unreachable() {
            return Err(self.give_up());
        }
        self.in_round = 0;
        // The backoff has no attempt limit, so there is always a next delay.
        let delay = self.backoff.next().unwrap_or(BACKOFF_MAX).max(retry_after.unwrap_or_default());
        if delay >= self.time_left() {
            return Err(self.give_up());
        }
        sleep(delay).await;
        Ok(())
    }

    fn record(&mut self, failure: ServerFailure) {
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

    /// A TLS failure is final if all servers have one, or if no other server has ever been reachable. While a cluster
    /// changes its certificates, another server may recover in time.
    fn take_permanent_tls_failure(&mut self) -> Option<ClientError> {
        let is_final = self.misconfigured.len() == self.client.server_count() || self.last_reached.is_none();
        if is_final { self.misconfigured.pop().map(|(_, error)| error) } else { None }
    }

    /// Whether no server has accepted a connection for `unreachable_after`.
    fn is_unreachable(&self) -> bool {
        let refused = self.failures.len() == self.client.server_count()
            && self.failures.iter().all(|failure| failure.kind == ServerFailureKind::NotConnected);
        let Some(limit) = self.client.unreachable_after.filter(|_| refused) else { return false };
        match self.last_reached {
            None => self.last_accepted.unwrap_or(self.began).elapsed() >= limit,
            Some(connected) => connected.elapsed() >= limit.max(RESTART_ALLOWANCE),
        }
    }

    pub(crate) fn give_up(&mut self) -> ClientError {
        // A limit is the cause, unless an earlier attempt may have taken effect.
        let throttled = if self.maybe_executed { None } else { self.throttled.take() };
        let refusal = self.refusal.take();
        if let Some(refusal) = refusal.or(throttled) {
            return refusal;
        }
        let failures = std::mem::take(&mut self.failures);
        let silent = failures.iter().any(|failure| failure.kind == ServerFailureKind::TimedOut);
        // An earlier attempt may have taken effect, even if no server accepts connections any more.
        let forgotten = self.maybe_executed
            && failures.iter().all(|failure| failure.kind == ServerFailureKind::NotConnected);
        if silent || forgotten || failures.is_empty() {
            ClientError::Deadline { deadline: self.client.deadline(), failures, request_id: None }
        } else {
            ClientError::Unreachable(failures)
        }
    }
}
