//! Connects to, pauses and kills a sandbox, and changes its timeout.
//!
//! A sandbox has one expiry time. While it runs, that is its timeout; while it is paused, the end of its retention.

use std::num::NonZeroU32;
use std::time::Duration;

use axum::extract;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use sandkeeper_client::v1::{self, Phase};
use sandkeeper_client::{Client, ClientError, Reason, versions};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use super::creation::to_completion;
use super::label;
use super::queue::Queue;
use super::sandbox::{self, Change, Connection, Expiry, State};
use super::unsupported::OtherOptions;
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path};

/// The least time to live of a sandbox whose files are about to be copied.
const COPY_TIME: Duration = Duration::from_mins(3);

/// Whether a caller or its timeout has paused the sandbox. An idle sandbox instead wakes when it is used, and
/// one that is being copied may continue.
fn is_paused(sandbox: &v1::Sandbox) -> bool {
    State::from_sandbox(sandbox) == Some(State::Paused)
        && !sandbox.idle_timed_out
        && sandbox.cause() != v1::SandboxCause::Copying
}

/// Whether the sandbox's expiry is the end of its retention.
fn is_retained(sandbox: &v1::Sandbox) -> bool {
    match sandbox::expiry_policy(sandbox) {
        Some(_) => is_paused(sandbox),
        None => label::RETAINED.is_set(&sandbox.labels),
    }
}

/// Makes the expiry the end of the retention, if the sandbox is paused.
fn retain(sandbox: &v1::Sandbox) -> Change {
    let is_chosen = label::PAUSED_RETENTION.is_set(&sandbox.labels);
    if State::from_sandbox(sandbox) != Some(State::Paused) || (sandbox.expire_time == 0 && !is_chosen) {
        return Change::default();
    }
    // The default retention never shortens a sandbox's life.
    let after = if is_chosen { Expiry::After } else { Expiry::NotBefore };
    let expiry = sandbox::paused_retention(sandbox).map_or(Expiry::Never, after);
    let mut labels = sandbox.labels.clone();
    label::RETAINED.set(&mut labels, ());
    Change { expiry: Some(expiry), ..Change::labels(labels) }
}

/// Makes the expiry a timeout, unless the sandbox has been paused meanwhile.
fn expire_after(sandbox: &v1::Sandbox, timeout: Duration) -> Change {
    if is_paused(sandbox) {
        return Change::default();
    }
    let mut change = Change::expiry(Some(Expiry::After(timeout)));
    if label::RETAINED.is_set(&sandbox.labels) {
        let mut labels = sandbox.labels.clone();
        label::RETAINED.remove(&mut labels);
        change.labels = Some(labels);
    }
    change
}

/// Keeps the sandbox for at least `time`.
fn extend(time: Duration) -> Change {
    Change::expiry(Some(Expiry::NotBefore(time)))
}

#[derive(Deserialize)]
pub(super) struct ConnectRequest {
    timeout: Option<NonZeroU32>,
    /// False: restart a paused sandbox with its files.
    memory: Option<bool>,
    #[serde(flatten)]
    other: OtherOptions,
}

pub(super) async fn connect(
    extract::State(gateway): extract::State<Gateway>,
    caller: Caller,
    queue: Queue,
    Path(id): Path<String>,
    Json(request): Json<ConnectRequest>,
) -> Result<Response, ApiError> {
    request.other.reject()?;
    let sandbox = sandbox::enter(&caller, &id).await?;
    let status = if State::from_sandbox(&sandbox) == Some(State::Paused) {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let timeout = sandbox::lifetime(request.timeout);
    let reboot = request.memory == Some(false);
    let client = caller.client.clone();
    let disconnected = queue.disconnected.clone();
    let _connected = disconnected.clone().drop_guard();
    let work = Box::pin(queue.run(client.clone(), move |queue_timeout| {
        run_for(client.clone(), sandbox.clone(), timeout, reboot, queue_timeout, disconnected.clone())
    }));
    let sandbox = to_completion(&gateway, work).await?;
    Ok((status, Json(Connection::issue(&gateway, &caller, &sandbox))).into_response())
}

/// The route with which older SDKs resume a sandbox. They take a 409 to mean that it is already running.
pub(super) async fn resume(
    gateway: extract::State<Gateway>,
    caller: Caller,
    queue: Queue,
    Path(id): Path<String>,
    request: Json<ConnectRequest>,
) -> Result<Response, ApiError> {
    if State::from_sandbox(&sandbox::enter(&caller, &id).await?) == Some(State::Running) {
        return Err(sandbox::conflict(format!("sandbox {id} is already running")));
    }
    connect(gateway, caller, queue, Path(id), request).await
}

/// Makes a sandbox run for at least `timeout`.
async fn run_for(
    client: Client,
    sandbox: v1::Sandbox,
    timeout: Duration,
    reboot: bool,
    queue_timeout: Option<prost_types::Duration>,
    disconnected: CancellationToken,
) -> Result<v1::Sandbox, ApiError> {
    let r#ref = Some(by_id(&sandbox.sandbox_id));
    let waits = queue_timeout.is_some_and(|timeout| timeout != prost_types::Duration::default());
    let sandbox = if waits { read(&client, &sandbox.sandbox_id).await? } else { sandbox };
    let was_retained = is_retained(&sandbox);
    let starting = match sandbox.phase() {
        Phase::Suspended if reboot => {
            let has_disk = sandbox::has_disk(&sandbox);
            if !has_disk {
                stop_keeping_files(&client, &sandbox, "reboot").await?;
            }
            if !has_disk || sandbox.suspension() == v1::Suspension::Saved {
                client
                    .start(v1::StartSandboxRequest { r#ref, cold: true, queue_timeout, ..Default::default() })
                    .await?
                    .sandbox
            } else {
                client.reset(v1::ResetSandboxRequest { r#ref, ..Default::default() }).await?.sandbox
            }
        }
        Phase::Suspended => {
            client
                .resume(v1::ResumeSandboxRequest { r#ref, queue_timeout, ..Default::default() })
                .await?
                .sandbox
        }
        Phase::Stopping | Phase::Stopped => {
            client
                .start(v1::StartSandboxRequest { r#ref, queue_timeout, ..Default::default() })
                .await?
                .sandbox
        }
        _ => Some(sandbox),
    };
    let starting = starting.unwrap_or_default();
    let id = starting.sandbox_id.clone();
    let mut placement = Box::pin(sandbox::until_placed(&client, starting, queue_timeout));
    let placed = tokio::select! {
        biased;
        placed = &mut placement => placed,
        () = disconnected.cancelled(), if waits => {
            if let Err(error) = withdraw(&client, &id).await {
                tracing::debug!(id, %error, "cannot withdraw the resume of a client that has disconnected");
            }
            placement.await
        }
    };
    let placed = match placed {
        // The resume of another caller was undone, so this one has to queue by itself.
        Err(error) if error.reason == Reason::Terminated && !waits => {
            return Err(ApiError::new(Reason::NoCapacity, error.message));
        }
        placed => placed?,
    };
    // The expiry changes last, so that a sandbox that cannot start keeps its retention.
    let running = sandbox::until_running(&client, placed).await?;
    sandbox::update(&client, running, |sandbox| {
        if was_retained || is_retained(sandbox) { expire_after(sandbox, timeout) } else { extend(timeout) }
    })
    .await
}

async fn read(client: &Client, id: &str) -> Result<v1::Sandbox, ClientError> {
    Ok(client.get(by_id(id), v1::ReadOptions::default()).await?.sandbox.unwrap_or_default())
}

/// Leaves a sandbox paused, if it still waits to be resumed.
async fn withdraw(client: &Client, id: &str) -> Result<(), ClientError> {
    let sandbox = read(client, id).await?;
    if sandbox.phase() == Phase::Pending {
        let r#ref = Some(by_id(id));
        let expected_revision = sandbox.revision;
        client.suspend(v1::SuspendSandboxRequest { r#ref, expected_revision, ..Default::default() }).await?;
    }
    Ok(())
}

/// `action` is what needs the files.
async fn stop_keeping_files(
    client: &Client,
    sandbox: &v1::Sandbox,
    action: &str,
) -> Result<v1::Sandbox, ApiError> {
    if sandbox::has_disk(sandbox) || !client.has_version(versions::KEPT_FILES).await? {
        sandbox::require_disk(sandbox, action)?;
        return Ok(sandbox::stop(client, &sandbox.sandbox_id).await?);
    }
    // Its timeout must not delete it during the copy. A quota may allow no more time.
    if let Err(error) = sandbox::update(client, sandbox.clone(), |_| extend(COPY_TIME)).await {
        tracing::debug!(
            id = sandbox.sandbox_id,
            error = error.message,
            "cannot extend a timeout for a pause"
        );
    }
    let request = v1::StopSandboxRequest {
        r#ref: Some(by_id(&sandbox.sandbox_id)),
        termination_grace: Some(prost_types::Duration::default()),
        keep_files: true,
        ..Default::default()
    };
    let stopped = client.stop(request).await;
    Ok(stopped
        .map_err(|error| sandbox::with_disk_advice(error.into(), sandbox, action))?
        .sandbox
        .unwrap_or_default())
}

#[derive(Deserialize)]
pub(super) struct PauseRequest {
    /// False: stop the sandbox, and keep only its files.
    memory: Option<bool>,
    #[serde(flatten)]
    other: OtherOptions,
}

pub(super) async fn pause(
    extract::State(gateway): extract::State<Gateway>,
    caller: Caller,
    Path(id): Path<String>,
    Json(request): Json<PauseRequest>,
) -> Result<StatusCode, ApiError> {
    request.other.reject()?;
    let sandbox = sandbox::enter(&caller, &id).await?;
    let was_paused = is_paused(&sandbox);
    let work = Box::pin(async move {
        let client = &caller.client;
        let paused = match sandbox.phase() {
            _ if was_paused && is_retained(&sandbox) => return Ok(sandbox),
            // This may be the retry of a pause that was interrupted before the retention began.
            _ if was_paused => sandbox,
            // This keeps an idle sandbox from being woken.
            Phase::Stopping | Phase::Stopped => sandbox::stop(client, &sandbox.sandbox_id).await?,
            _ if request.memory == Some(false) => {
                stop_keeping_files(client, &sandbox, "keep the files of").await?
            }
            _ => {
                let r#ref = Some(by_id(&sandbox.sandbox_id));
                let suspended =
                    client.suspend(v1::SuspendSandboxRequest { r#ref, ..Default::default() }).await?;
                suspended.sandbox.unwrap_or_default()
            }
        };
        if sandbox::expiry_policy(&paused).is_some() {
            return Ok(paused);
        }
        sandbox::update(client, paused, retain).await
    });
    match to_completion(&gateway, work).await {
        Ok(_) if was_paused => Err(sandbox::conflict(format!("sandbox {id} is already paused"))),
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        // The SDKs would treat this status as success.
        Err(error) if error.status == StatusCode::CONFLICT => {
            Err(ApiError { status: StatusCode::BAD_REQUEST, ..error })
        }
        Err(error) => Err(error),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RetentionRequest {
    /// None: forever.
    paused_retention_seconds: Option<u32>,
}

pub(super) async fn set_paused_retention(
    caller: Caller,
    Path(id): Path<String>,
    Json(request): Json<RetentionRequest>,
) -> Result<StatusCode, ApiError> {
    let retention = sandbox::checked_retention(request.paused_retention_seconds)?;
    let plan = |sandbox: &v1::Sandbox| {
        if let Some(mut policy) = sandbox::expiry_policy(sandbox) {
            policy.paused_retention = request.paused_retention_seconds.map(sandbox::seconds);
            let end = retention.duration().map_or(Expiry::Never, Expiry::After);
            return Change {
                expiry_policy: Some(policy),
                ..Change::expiry(is_paused(sandbox).then_some(end))
            };
        }
        let mut sandbox = sandbox.clone();
        label::PAUSED_RETENTION.set(&mut sandbox.labels, retention);
        if is_paused(&sandbox) { retain(&sandbox) } else { Change::labels(sandbox.labels) }
    };
    sandbox::update(&caller.client, sandbox::enter(&caller, &id).await?, plan).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TimeoutRequest {
    timeout: u32,
}

pub(super) async fn set_timeout(
    caller: Caller,
    Path(id): Path<String>,
    Json(TimeoutRequest { timeout }): Json<TimeoutRequest>,
) -> Result<StatusCode, ApiError> {
    let sandbox = sandbox::enter(&caller, &id).await?;
    if is_paused(&sandbox) {
        return Err(sandbox::conflict(format!(
            "sandbox {id} is paused; give the timeout to connect, which resumes it"
        )));
    }
    if timeout == 0 && sandbox::expiry_policy(&sandbox).is_none() {
        return kill(caller, Path(id)).await;
    }
    let timeout = Duration::from_secs(timeout.max(1).into());
    sandbox::update(&caller.client, sandbox, |sandbox| expire_after(sandbox, timeout)).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RefreshRequest {
    duration: Option<NonZeroU32>,
}

/// The route with which older SDKs keep a sandbox alive.
pub(super) async fn refresh(
    caller: Caller,
    Path(id): Path<String>,
    Json(request): Json<RefreshRequest>,
) -> Result<StatusCode, ApiError> {
    let sandbox = sandbox::enter(&caller, &id).await?;
    sandbox::update(&caller.client, sandbox, |_| extend(sandbox::lifetime(request.duration))).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn kill(caller: Caller, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    sandbox::find(&caller, &id).await?;
    sandbox::terminate(&caller.client, by_id(&id)).await?;
    Ok(StatusCode::NO_CONTENT)
}
