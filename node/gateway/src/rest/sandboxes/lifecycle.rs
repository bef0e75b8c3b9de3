//! Terminates, stops, starts, suspends, resumes and forks sandboxes. No call waits for the next phase.

use std::time::Duration;

use axum::http::StatusCode;
use sandkeeper_client::v1;
use serde::Deserialize;

use crate::error::ApiError;
use crate::request::extract::{IdempotencyKey, Json, Path, Seconds};
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::call::{Call, is_id};
use crate::rest::json::sandbox::Sandbox;
use crate::rest::operation::{Operation, operations};

/// A fork waits until its source's files and memory are stored.
const FORK_DEADLINE: Duration = Duration::from_mins(10);

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![terminate_sandbox, stop_sandbox, start_sandbox, suspend_sandbox, resume_sandbox, fork_sandbox]
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct StopOptions {
    /// The time between SIGTERM and SIGKILL, at most one hour. Defaults to the sandbox's.
    termination_grace: Option<Seconds>,
    /// Also keep the files outside its volumes, or fail without stopping it.
    keep_files: bool,
    /// Fail with 409 unless the sandbox is still at this revision.
    expected_revision: u64,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct TerminateOptions {
    /// The time between SIGTERM and SIGKILL, at most one hour. Defaults to the sandbox's.
    termination_grace: Option<Seconds>,
    /// Fail with 409 unless the sandbox is still at this revision.
    expected_revision: u64,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct StartOptions {
    /// Queue the sandbox as `pending` if no agent has capacity.
    wait_for_capacity: bool,
    /// Discard the saved memory. A container keeps its files, and a virtual machine its volumes.
    cold: bool,
    /// Fail with 409 unless the sandbox is still at this revision.
    expected_revision: u64,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct ResumeOptions {
    /// Queue a saved virtual machine as `pending` if no agent has capacity.
    wait_for_capacity: bool,
    /// Fail with 409 unless the sandbox is still at this revision.
    expected_revision: u64,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct Precondition {
    /// Fail with 409 unless the sandbox is still at this revision.
    expected_revision: u64,
}

/// Terminate a sandbox
///
/// Deletes its home and disk. Its name is free at once.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/sandboxes/{sandbox}", tag = "sandboxes",
    params(Namespace, TerminateOptions, IdempotencyKey), responses((status = 200, body = Sandbox))))]
async fn terminate_sandbox(
    call: Call<TerminateOptions>,
    Path(sandbox): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<Json<Sandbox>, ApiError> {
    let request = v1::TerminateSandboxRequest {
        request_id,
        r#ref: Some(call.sandbox(sandbox)),
        expected_revision: call.query.expected_revision,
        termination_grace: call.query.termination_grace.map(Into::into),
        only_without_volumes: false,
    };
    Ok(Sandbox::json(call.client().terminate(request).await?.sandbox))
}

/// Stop a sandbox
///
/// It keeps its name, id, specification and volumes, and releases its capacity.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/stop", tag = "sandboxes", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Sandbox))))]
async fn stop_sandbox(
    call: Call,
    Path(sandbox): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(options): Json<StopOptions>,
) -> Result<Json<Sandbox>, ApiError> {
    let request = v1::StopSandboxRequest {
        request_id,
        r#ref: Some(call.sandbox(sandbox)),
        expected_revision: options.expected_revision,
        termination_grace: options.termination_grace.map(Into::into),
        keep_files: options.keep_files,
    };
    Ok(Sandbox::json(call.client().stop(request).await?.sandbox))
}

/// Start a stopped, exited or failed sandbox
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/start", tag = "sandboxes", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Sandbox))))]
async fn start_sandbox(
    call: Call,
    Path(sandbox): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(options): Json<StartOptions>,
) -> Result<Json<Sandbox>, ApiError> {
    let StartOptions { wait_for_capacity, cold, expected_revision } = options;
    let r#ref = Some(call.sandbox(sandbox));
    let request = v1::StartSandboxRequest {
        request_id,
        r#ref,
        expected_revision,
        wait_for_capacity,
        cold,
        queue_timeout: None,
    };
    Ok(Sandbox::json(call.client().start(request).await?.sandbox))
}

/// Suspend a running sandbox
///
/// Its processes are frozen. It keeps its memory and its capacity, and still expires. A virtual machine with volumes
/// is then saved to them, and releases its capacity; `suspension` shows when.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/suspend", tag = "sandboxes", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Sandbox))))]
async fn suspend_sandbox(
    call: Call,
    Path(sandbox): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(options): Json<Precondition>,
) -> Result<Json<Sandbox>, ApiError> {
    let r#ref = Some(call.sandbox(sandbox));
    let expected_revision = options.expected_revision;
    let response =
        call.client().suspend(v1::SuspendSandboxRequest { request_id, r#ref, expected_revision }).await?;
    Ok(Sandbox::with_warning(response.sandbox, response.warning))
}

/// Resume a suspended sandbox
///
/// A saved virtual machine is `pending` or `allocated` before it is `running`.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/resume", tag = "sandboxes", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Sandbox))))]
async fn resume_sandbox(
    call: Call,
    Path(sandbox): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(options): Json<ResumeOptions>,
) -> Result<Json<Sandbox>, ApiError> {
    let ResumeOptions { wait_for_capacity, expected_revision } = options;
    let r#ref = Some(call.sandbox(sandbox));
    let response = call
        .client()
        .resume(v1::ResumeSandboxRequest {
            request_id,
            r#ref,
            expected_revision,
            wait_for_capacity,
            queue_timeout: None,
        })
        .await?;
    Ok(Sandbox::with_warning(response.sandbox, response.warning))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct ForkOptions {
    /// The name of the new sandbox, in the source's namespace.
    name: String,
    /// Copy all files, and no memory.
    #[serde(default)]
    files_only: bool,
    /// Defaults to the source's expiry time.
    ttl: Option<Seconds>,
}

/// Create a copy of a sandbox
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/fork", tag = "sandboxes", params(Namespace, IdempotencyKey),
    responses((status = 201, body = Sandbox))))]
async fn fork_sandbox(
    call: Call,
    Path(sandbox): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(options): Json<ForkOptions>,
) -> Result<(StatusCode, Json<Sandbox>), ApiError> {
    let ForkOptions { name, files_only, ttl } = options;
    if is_id(&name) {
        return Err(ApiError::invalid("name", "must not have the form of a sandbox id"));
    }
    let r#ref = Some(call.sandbox(sandbox));
    let ttl = ttl.map(Into::into);
    let request = v1::ForkSandboxRequest { request_id, r#ref, name, ttl, files_only, ..Default::default() };
    let forked = call.client().with_deadline(FORK_DEADLINE).fork(request).await?;
    Ok((StatusCode::CREATED, Sandbox::json(forked.sandbox)))
}
