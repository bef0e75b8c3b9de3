//! A log stream that survives the failure of a node and the restart of an agent.

use std::time::Duration;

use sandkeeper_proto::Reason;
use sandkeeper_proto::v1::{StreamLogsRequest, StreamLogsResponse};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, Streaming};

use crate::builder::DEFAULT_DEADLINE;
use crate::client::{Client, LONGEST_TIMEOUT, Retry, Span};
use crate::error::ClientError;
use crate::failure::{Failure, broken, upgrade_required};
use crate::retry::attempts::{Attempts, RESTART_ALLOWANCE};

/// The first and the longest interval between the heartbeats of an idle stream that backs off. Each is twice the last.
const FIRST_HEARTBEAT: Duration = Duration::from_secs(1);
const LAST_HEARTBEAT: Duration = Duration::from_secs(8);
/// When a heartbeat is this late, the stream moves to another server.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(3);
/// The pause before resuming again, if a resumed stream fails without progress.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A sandbox's output, read in chunks.
///
/// If the stream breaks, it resumes on any server without losing or repeating a byte. It keeps trying for 30 seconds,
/// or for the client's deadline if that is longer. A stream through a node or an agent of release 0.1.0 has no
/// position, so it fails instead.
#[derive(Debug)]
pub struct LogStream {
    client: Client,
    /// The first request, with the position after the last chunk.
    request: StreamLogsRequest,
    began: Instant,
    open: Option<OpenStream>,
    /// A stream that went silent. It may still deliver output that no other server has, if the sandbox is gone.
    silent: Option<OpenStream>,
    /// Whether the stream can start again without a position, and still return the same output.
    repeatable: bool,
    /// Why the stream broke, if it cannot be resumed.
    lost: Option<Lost>,
    gaps: u64,
}

#[derive(Debug)]
struct Lost {
    server: String,
    status: Status,
}

#[derive(Debug)]
struct OpenStream {
    server: usize,
    stream: Streaming<StreamLogsResponse>,
    /// The first message, if it was read to check that the server resumed.
    first: Option<StreamLogsResponse>,
    /// The time until the next heartbeat. Zero before the first message.
    heartbeat: Duration,
    /// `None`: its heartbeats back off.
    steady: Option<OwnedSemaphorePermit>,
}

impl LogStream {
    pub(crate) async fn open(client: Client, request: StreamLogsRequest) -> Result<Self, ClientError> {
        let began = Instant::now();
        let repeatable = request.tail_lines == 0;
        let mut logs =
            Self { client, request, began, open: None, silent: None, repeatable, lost: None, gaps: 0 };
        logs.open = Some(logs.connect(&logs.client, None).await?);
        Ok(logs)
    }

    /// How often output was missing so far, because the log was rotated before it was read, or truncated while the
    /// stream was interrupted.
    pub fn gaps(&self) -> u64 {
        self.gaps
    }

    /// Returns the next chunk, or `None` at the end of the output. The chunk may be empty after a gap; see
    /// [`Self::gaps`]. Cancel safe.
    ///
    /// # Errors
    /// If the stream breaks and cannot be resumed in time. Calling this again makes another attempt.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, ClientError> {
        if let Some(Lost { server, status }) = &self.lost {
            return Err(broken(server, status));
        }
        // When to stop resuming. It is set at the first failure, and cleared once a stream makes progress.
        let mut until = None;
        let mut failed_server = None;
        loop {
            let Some(open) = &mut self.open else {
                let until = *until.get_or_insert_with(|| self.end_of_retries());
                let resumed = self.reconnect(failed_server, until).await;
                let silent = self.silent.take();
                self.open = Some(resumed.or_else(|error| silent.ok_or(error))?);
                continue;
            };
            let is_first = open.first.is_some();
            let index = open.server;
            let status = match open.receive(!self.request.position.is_empty()).await {
                Some(Ok(None)) => return Ok(None),
                Some(Ok(Some(message))) => {
                    // The first message only confirms the resume, so it is no progress.
                    until = until.filter(|_| is_first);
                    match self.accept(message) {
                        Some(data) => return Ok(Some(data)),
                        None => continue,
                    }
                }
                Some(Err(status)) => status,
                None => {
                    let silence = open.heartbeat + HEARTBEAT_GRACE;
                    self.silent = self.open.take();
                    Status::unavailable(format!("the log stream was silent for {} s", silence.as_secs()))
                }
            };
            self.open = None;
            failed_server = Some(index);
            let server = &self.client.server(index).address;
            let transient = matches!(Failure::from_status(server, &status), Failure::Transient(_));
            let error = broken(server, &status);
            if self.request.position.is_empty() && !(self.repeatable && transient) {
                self.lost = Some(Lost { server: server.clone(), status });
                return Err(error);
            }
            if !is_transient(&error) || until.is_some_and(|until| until <= Instant::now()) {
                return Err(error);
            }
            tracing::debug!(%error, "log stream broke, resuming");
            if until.is_some() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn end_of_retries(&self) -> Instant {
        Instant::now() + self.client.deadline().clamp(RESTART_ALLOWANCE, LONGEST_TIMEOUT)
    }

    /// Advances the position. Returns `None` for a message that has nothing for the caller.
    fn accept(&mut self, message: StreamLogsResponse) -> Option<Vec<u8>> {
        let StreamLogsResponse { data, position, gap } = message;
        if !position.is_empty() || !data.is_empty() {
            self.request.position = position;
            self.repeatable = false;
        }
        self.gaps += u64::from(gap);
        (gap || !data.is_empty()).then_some(data)
    }

    /// Opens the stream again. It also waits for an agent that is LOST, because a slow restart has that effect.
    async fn reconnect(
        &self,
        failed_server: Option<usize>,
        until: Instant,
    ) -> Result<OpenStream, ClientError> {
        // Short rounds keep a frozen server from using up the time, whatever the caller's deadline is.
        let client = self.client.with_deadline(DEFAULT_DEADLINE);
        loop {
            match self.connect(&client, failed_server).await {
                Err(error) if is_transient(&error) && Instant::now() < until => sleep(RETRY_DELAY).await,
                opened => return opened,
            }
        }
    }

    /// Opens the stream on any server, trying `failed_server` last.
    async fn connect(
        &self,
        client: &Client,
        failed_server: Option<usize>,
    ) -> Result<OpenStream, ClientError> {
        let mut attempts = Attempts::through_agent(client);
        if let Some(failed) = failed_server {
            attempts.server = (failed + 1) % client.server_count();
        }
        loop {
            let budget = attempts.budget(Span::Stream);
            if budget.is_zero() {
                return Err(attempts.give_up());
            }
            let address = &client.server(attempts.server).address;
            let failure = match timeout(budget, self.call(attempts.server)).await {
                Ok(Ok(open)) => {
                    client.prefer(attempts.server);
                    return Ok(open);
                }
                Ok(Err(status)) => Failure::from_status(address, &status),
                Err(_) => Failure::timed_out(address, budget),
            };
            attempts.failed(failure, Retry::Always).await?;
        }
    }

    async fn call(&self, server: usize) -> Result<OpenStream, Status> {
        let steady = self.client.server(server).connections.steady_heartbeat();
        let mut request = StreamLogsRequest { heartbeat_backoff: steady.is_none(), ..self.request.clone() };
        // `since` is an age, so it grows while the call is retried. An invalid one is left for the server to reject.
        if let Some(Ok(since)) = request.since.map(Duration::try_from) {
            request.since = since.saturating_add(self.began.elapsed()).try_into().ok();
        }
        let channel = self.client.metadata.attach(self.client.server(server).connections.dedicated());
        let mut stream = crate::transport::stubs::sandbox(channel).stream_logs(request).await?.into_inner();
        if self.request.position.is_empty() {
            return Ok(OpenStream { server, stream, first: None, heartbeat: Duration::ZERO, steady });
        }
        match stream.message().await? {
            Some(first) if !first.position.is_empty() => {
                Ok(OpenStream { server, stream, first: Some(first), heartbeat: FIRST_HEARTBEAT, steady })
            }
            _ => Err(upgrade_required("cannot resume the log: the control node or the agent is too old")),
        }
    }
}

impl OpenStream {
    /// The next message, or `None` if a stream with heartbeats stays silent.
    async fn receive(&mut self, has_heartbeats: bool) -> Option<Result<Option<StreamLogsResponse>, Status>> {
        if let Some(first) = self.first.take() {
            return Some(Ok(Some(first)));
        }
        let next = self.stream.message();
        let received = if has_heartbeats {
            timeout(self.heartbeat + HEARTBEAT_GRACE, next).await.ok()?
        } else {
            next.await
        };
        self.heartbeat = match &received {
            Ok(Some(message)) if message.data.is_empty() && self.steady.is_none() => {
                (2 * self.heartbeat).clamp(FIRST_HEARTBEAT, LAST_HEARTBEAT)
            }
            _ => FIRST_HEARTBEAT,
        };
        Some(received)
    }
}

#[cfg(test)]
impl LogStream {
    /// The silence after which the open stream moves to another server.
    pub(crate) fn silence_limit(&self) -> Option<Duration> {
        self.open.as_ref().map(|open| open.heartbeat + HEARTBEAT_GRACE)
    }
}

/// Whether a later attempt may succeed. During an upgrade, the only node that can resume may be restarting.
fn is_transient(error: &ClientError) -> bool {
    let reason = error.known_reason();
    let transient_reasons =
        [Reason::AgentNotConnected, Reason::AgentLost, Reason::LogsFailed, Reason::UpgradeRequired];
    // A proxy reports a broken stream with one of these codes and no reason.
    matches!(error.code(), None | Some(Code::Internal | Code::Unknown))
        || transient_reasons.contains(&reason)
        || reason.is_throttling()
        || reason.is_stream_limit()
}
