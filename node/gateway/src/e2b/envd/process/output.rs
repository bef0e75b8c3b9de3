//! Streams the events of a process. The output arrives whole, or the stream ends with an error.

use std::pin::pin;
use std::time::Duration;

use async_stream::{stream, try_stream};
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use futures::{Stream, StreamExt};
use sandkeeper_client::v1::process_ref::Process as Key;
use sandkeeper_client::{Exec, ExecEvent, ExecOutput, Reason, v1};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::messages::{Base64, End, Event, EventResponse, Output};
use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::{self, EnvdError, KeepAlive, Timeout};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::wake;

/// How often a stream to the sandbox is reopened while one event is awaited.
const MAX_REATTACHES: u32 = 10;
/// The pause before the second such attempt. Later pauses are multiples of it.
const REATTACH_PAUSE: Duration = Duration::from_millis(100);
/// How long a stream waits for its saved sandbox to resume. This is the default retention of a paused sandbox.
const RESUME_TIMEOUT: Duration = Duration::from_hours(24);
/// How often it checks whether a save has ended.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);

/// A request's options for its event stream.
pub(super) struct Streaming {
    pub timeout: Option<Duration>,
    received: Instant,
    keepalive: Duration,
    stopping: CancellationToken,
}

impl FromRequestParts<Gateway> for Streaming {
    type Rejection = EnvdError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, EnvdError> {
        let Timeout(timeout) = Timeout::from_request_parts(parts, gateway).await?;
        let KeepAlive(keepalive) = KeepAlive::from_request_parts(parts, gateway).await?;
        Ok(Self { timeout, received: Instant::now(), keepalive, stopping: gateway.stopping().clone() })
    }
}

impl Streaming {
    /// Responds with the events of `exec`, until it exits or the timeout passes.
    pub(super) fn respond(self, access: SandboxAccess, exec: Exec) -> Response {
        let Self { timeout, received, keepalive, stopping } = self;
        connect::stream(stream! {
            let mut events = Box::pin(events(&access, exec.split().1));
            let mut stays_awake = Box::pin(wake::undo_late_suspend(&access.client, &access.sandbox.sandbox_id));
            let limit = timeout.unwrap_or_default();
            let mut deadline = pin!(sleep_until(received + limit));
            loop {
                let next = tokio::select! {
                    // The deadline precedes the exit that it causes.
                    biased;
                    () = &mut deadline, if timeout.is_some() => Some(Err(timed_out("the command did not end", limit))),
                    () = stopping.cancelled() => Some(Err(shutting_down())),
                    never = &mut stays_awake => match never {},
                    next = events.next() => next,
                    () = sleep(keepalive) => Some(Ok(Event::Keepalive {})),
                };
                let Some(next) = next else { break };
                let is_last = matches!(next, Ok(Event::End(_)));
                yield next.map(|event| EventResponse { event });
                if is_last {
                    break;
                }
            }
        })
    }
}

fn events(
    access: &SandboxAccess,
    mut output: ExecOutput,
) -> impl Stream<Item = Result<Event, EnvdError>> + Send {
    try_stream! {
        let process = output.started().await?.cloned().ok_or_else(disconnected)?;
        yield Event::Start { pid: process.pid };
        let exit_code = loop {
            let data = match next_event(access, &process, &mut output).await? {
                ExecEvent::Stdout(bytes) if process.terminal => Output::Pty(Base64(bytes)),
                ExecEvent::Stdout(bytes) => Output::Stdout(Base64(bytes)),
                ExecEvent::Stderr(bytes) => Output::Stderr(Base64(bytes)),
                ExecEvent::Exited(exit_code) => break exit_code,
            };
            yield Event::Data(data);
        };
        let end = end(access, exit_code, output.usage().copied().unwrap_or_default()).await?;
        yield Event::End(end);
    }
}

/// Waits for output or the exit. The client resumes a task by itself. Where it cannot, as with an agent of release 0.2.0,
/// a killed shim or a save, the process continues, so this attaches again at the same byte.
async fn next_event(
    access: &SandboxAccess,
    process: &v1::Process,
    output: &mut ExecOutput,
) -> Result<ExecEvent, EnvdError> {
    let mut presumed_exit = None;
    let mut attempt = 0;
    while attempt < MAX_REATTACHES {
        let event = output.next().await;
        if output.skipped() > 0 {
            let message = format!(
                "{} bytes of the command's output were lost, because they were not read in time; \
                 redirect the output to a file",
                output.skipped()
            );
            return Err(ApiError::new(Reason::DataLoss, message).into());
        }
        match event {
            // A kill without a duration is the agent's guess. The sandbox may have been saved instead.
            Ok(event @ ExecEvent::Exited(_)) if output.usage().is_some_and(may_be_saved) => {
                presumed_exit = Some(event);
            }
            Ok(event) => return Ok(event),
            Err(error) => tracing::debug!(%error, "the stream of a command broke"),
        }
        sleep(REATTACH_PAUSE * attempt).await;
        let resumed =
            timeout(RESUME_TIMEOUT, Box::pin(until_resumed(access))).await.map_err(|_| disconnected())?;
        // A silent command can go through any number of saves.
        attempt = if resumed { 0 } else { attempt + 1 };
        let task = v1::AttachTask {
            process: Some(v1::ProcessRef { process: Some(Key::ProcessId(process.process_id)) }),
            offset: Some(output.offset()),
        };
        match access.client.attach_process(access.sandbox.clone(), task).await {
            // A sandbox that has restarted uses the same ids again.
            Ok(exec) if exec.process().is_some_and(|found| found.start_time == process.start_time) => {
                *output = exec.split().1;
                presumed_exit = None;
            }
            Err(error) if error.is(Reason::ExecBroken) => {}
            // The next save has begun already.
            Err(error) if resumed && error.is(Reason::NotRunning) => {}
            Err(error) if error.code() == Some(sandkeeper_client::Code::Unauthenticated) => {
                return Err(error.into());
            }
            Err(error) if error.code() == Some(sandkeeper_client::Code::ResourceExhausted) => {
                return Err(error.into());
            }
            _ => break,
        }
    }
    presumed_exit.ok_or_else(disconnected)
}

fn may_be_saved(usage: &v1::ProcessUsage) -> bool {
    usage.wall_time.is_none() && usage.sandbox_end() == v1::SandboxEnd::Stopped
}

/// Waits while the sandbox is suspended or being restored. An attach would fail then, or undo the owner's pause.
/// Returns whether it had to wait.
async fn until_resumed(access: &SandboxAccess) -> bool {
    use v1::Phase::{Allocated, Failed, Pending, Running, Stopped, Suspended, Terminating};
    let mut has_waited = false;
    while let Ok(found) = access.client.get(access.sandbox.clone(), v1::ReadOptions::default()).await
        && let Some(sandbox) = found.sandbox
        && (matches!(sandbox.phase(), Suspended | Pending | Allocated)
            || sandbox.suspension() == v1::Suspension::Saving)
    {
        if has_waited {
            sleep(SAVE_INTERVAL).await;
        }
        has_waited = true;
        // The next read reports any error but the deadline again.
        let _ = access.client.wait(access.sandbox.clone(), [Running, Stopped, Failed, Terminating]).await;
    }
    has_waited
}

async fn end(access: &SandboxAccess, exit_code: i32, usage: v1::ProcessUsage) -> Result<End, EnvdError> {
    if let Some(cause) = usage.sandbox_end().cause() {
        let message = format!("the command was killed because {cause}");
        // As after `disconnected`, the SDKs check the sandbox themselves, and add the words that their users expect.
        return Err(ApiError::with_status(StatusCode::BAD_GATEWAY, Reason::ExecBroken, message).into());
    }
    // An older control node does not report the end of the sandbox.
    if usage.signal != 0 {
        let has_ended = match access.client.get(access.sandbox.clone(), v1::ReadOptions::default()).await {
            Ok(found) => found
                .sandbox
                .is_none_or(|sandbox| !matches!(sandbox.phase(), v1::Phase::Running | v1::Phase::Lost)),
            Err(error) => error.is(Reason::SandboxNotFound),
        };
        if has_ended {
            return Err(disconnected());
        }
    }
    Ok(End::new(exit_code, &usage))
}

/// The SDKs respond to this error by checking whether the sandbox still runs.
fn disconnected() -> EnvdError {
    let message = "the connection to the sandbox ended before the command did";
    ApiError::with_status(StatusCode::BAD_GATEWAY, Reason::ExecBroken, message).into()
}

pub(super) fn shutting_down() -> EnvdError {
    let message = "the gateway is shutting down; the command keeps running, so connect to it again";
    ApiError::new(Reason::Unavailable, message).into()
}

pub(super) fn timed_out(what: &str, limit: Duration) -> EnvdError {
    let message = format!("{what} within {}", humantime::format_duration(limit));
    ApiError::new(Reason::DeadlineExceeded, message).into()
}
