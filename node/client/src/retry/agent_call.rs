//! The retry loop of calls that need a sandbox's agent.

use std::time::Duration;

use futures::future::Either;
use sandkeeper_proto::{Reason, v1};
use tokio::time::timeout;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt as _;

use super::attempts::Attempts;
use crate::client::{Client, Kind, LONGEST_TIMEOUT, Retry, Selection, Span};
use crate::error::ClientError;
use crate::failure::Failure;
use crate::transport::connections::{Lease, Reusable};
use crate::transport::metadata::Transport;
use crate::transport::stubs;

/// How long the attempt of a task waits before it first probes its server, and at most between probes.
const FIRST_PROBE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(8);
/// The timeout of such a probe. It doubles with each failure, because all servers may merely be slow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a call without effects is repeated after its tunnel broke. The sandbox itself may be the cause.
const MAX_REPEATS: u32 = 3;

/// One attempt of a call, on one server.
pub(crate) struct Attempt<'a> {
    /// The server's address.
    pub(crate) server: &'a str,
    /// The connection of a stream.
    pub(crate) connection: Option<Reusable>,
    transport: Transport,
    budget: Duration,
}

impl Attempt<'_> {
    pub(crate) fn transport(&self) -> Transport {
        self.transport.clone()
    }

    /// A request whose timeout runs until the response begins.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.budget.min(LONGEST_TIMEOUT));
        request
    }
}

impl Client {
    /// Calls `send` until it succeeds, is refused, or the deadline passes. It waits for an agent that is reconnecting.
    /// A stream gets a connection of its own.
    pub(crate) async fn call_agent<'a, T, Fut>(
        &'a self,
        kind: Kind,
        send: impl Fn(Attempt<'a>) -> Fut,
    ) -> Result<T, ClientError>
    where
        Fut: Future<Output = Result<T, Status>>,
    {
        // A hung server would use up the deadline of a long attempt, and might start the task later.
        let probes_first = matches!(kind.span, Span::Long | Span::SlowStream)
            && self.server_count() > 1
            && self.selection == Selection::Sticky;
        let mut attempts = Attempts::through_agent(self);
        // An attempt of a task has no effect yet, so it can be abandoned as soon as its server stops responding.
        let probes_meanwhile = matches!(kind.span, Span::Task | Span::Resume) && self.server_count() > 1;
        let mut probe_timeout = PROBE_TIMEOUT;
        let mut repeats_left = if kind.retry == Retry::Always { MAX_REPEATS } else { 0 };
        let mut is_first = true;
        loop {
            // After a failover all tasks resume at once, so each waits for a turn.
            let turn = match kind.span {
                Span::Resume => timeout(attempts.budget(kind.span), self.resume_turns.take()).await.ok(),
                _ => None,
            };
            if attempts.budget(kind.span).is_zero() {
                return Err(attempts.give_up());
            }
            // The resumes before this one may have found that its server is down.
            if is_first && turn.is_some() && self.selection == Selection::Sticky {
                attempts.server = self.pick_first_server();
            }
            is_first = false;
            let server = self.server(attempts.server);
            let connection = if kind.span.is_stream() { Some(server.connections.reusable()) } else { None };
            let (channel, _slot) = if let Some(connection) = &connection {
                (connection.channel(), None)
            } else {
                let Lease { channel, slot } = server.connections.lease();
                (channel, Some(slot))
            };
            let server = server.address.as_str();
            let transport = self.metadata.attach(channel);
            if probes_first {
                let probed = probe(server, transport.clone(), attempts.budget(Span::Short)).await;
                if let Some(failure) = probed {
                    attempts.failed(failure, Retry::Always).await?;
                    continue;
                }
            }
            let budget = attempts.budget(kind.span);
            let attempt = Attempt { server, connection, transport: transport.clone(), budget };
            let sending = match turn {
                Some(turn) => Either::Left(turn.run(Box::pin(send(attempt)))),
                None => Either::Right(send(attempt)),
            };
            let sent = tokio::select! {
                biased;
                sent = timeout(budget, sending) => sent,
                failure = until_silent(server, transport, probe_timeout), if probes_meanwhile => {
                    probe_timeout = probe_timeout.saturating_mul(2);
                    attempts.failed(failure, Retry::Always).await?;
                    continue;
                }
            };
            let (failure, retry) = match sent {
                Ok(Ok(response)) => {
                    self.prefer(attempts.server);
                    return Ok(response);
                }
                Ok(Err(status)) if is_declined(&status) => {
                    (Failure::from_status(server, &status), Retry::Always)
                }
                Ok(Err(status))
                    if repeats_left > 0
                        && sandkeeper_proto::status::reason_of(&status) == Reason::ExecBroken =>
                {
                    repeats_left -= 1;
                    (Failure::from_status(server, &Status::unavailable(status.message())), kind.retry)
                }
                Ok(Err(status)) => (Failure::from_status(server, &status), kind.retry),
                Err(_) => (Failure::timed_out(server, budget), kind.retry),
            };
            attempts.failed(failure, retry).await?;
        }
    }
}

/// Probes a server until that fails.
async fn until_silent(server: &str, transport: Transport, budget: Duration) -> Failure {
    let mut pause = FIRST_PROBE_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        pause = MAX_PROBE_INTERVAL.min(2 * pause);
        if let Some(failure) = Box::pin(probe(server, transport.clone(), budget)).await {
            return failure;
        }
    }
}

/// Checks that a server responds, on the connection that the call will use. A refusal counts as a response.
async fn probe(server: &str, transport: Transport, budget: Duration) -> Option<Failure> {
    match timeout(budget, stubs::cluster(transport).get_status(v1::GetStatusRequest {})).await {
        Ok(Ok(_)) => None,
        Ok(Err(status)) => Some(Failure::from_status(server, &status))
            .filter(|failure| matches!(failure, Failure::Transient(_) | Failure::SlowHandshake(_))),
        Err(_) => Some(Failure::timed_out(server, budget)),
    }
}

/// Whether a control node reported that it is unavailable or busy, so that nothing was started. A status from the
/// connection or a proxy proves nothing.
fn is_declined(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
        && std::error::Error::source(status).is_none()
        && status.get_details_error_info().is_some()
}
