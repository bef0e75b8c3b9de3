//! Creates submissions.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use axum::Extension;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_async::try_blocking;
use sandkeeper_client::{ClientError, Code, Reason, v1, versions};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::call::Call;
use super::callbacks::Callbacks;
use super::error::Error;
use super::submissions::check_batch_size;
use super::{body, job};
use crate::error::ApiError;
use crate::judge::wait::until_finished;
use crate::request::extract::IdempotencyKey;

pub(super) async fn one(
    mut call: Call,
    Extension(callbacks): Extension<Arc<Callbacks>>,
    key: Result<IdempotencyKey, ApiError>,
    request: Request,
) -> Result<Response, Error> {
    let given = body::read(&mut call, request).await?;
    let view = call.flag("wait").then(|| call.view()).transpose()?;
    let job = submit(&call, &callbacks, &or_random(key?), 0, given).await?;
    let client = &call.caller.lasting_client(&call.gateway);
    let token = job.job_id.clone();
    let Some(view) = view else {
        return Ok(call.scratch.respond(StatusCode::CREATED, json!({ "token": token }).to_string()));
    };
    // An inline attachment stays in memory during the wait.
    if job.attachment.as_ref().is_some_and(|data| data.blob.is_some()) {
        call.scratch.release();
    }
    let finished = until_finished(&call.gateway, client, job).await?;
    // The submission exists, so the caller must learn its token.
    let json = view.render(client, &call.scratch, finished).await;
    let json =
        json.unwrap_or_else(|error| json!({ "token": token, "error": error.body()["error"] }).to_string());
    Ok(call.scratch.respond(StatusCode::CREATED, json))
}

pub(super) async fn batch(
    mut call: Call,
    Extension(callbacks): Extension<Arc<Callbacks>>,
    key: Result<IdempotencyKey, ApiError>,
    request: Request,
) -> Result<Response, Error> {
    let key = or_random(key?);
    let submissions = body::read(&mut call, request).await?.remove("submissions");
    let submissions =
        if let Some(Value::Array(submissions)) = submissions { submissions } else { Vec::new() };
    let count = submissions.len();
    check_batch_size("submissions", count)?;
    let mut entries = Vec::new();
    let mut status = StatusCode::UNPROCESSABLE_ENTITY;
    for (index, given) in submissions.into_iter().enumerate() {
        let given = if let Value::Object(given) = given { given } else { Map::new() };
        match submit(&call, &callbacks, &key, index, given).await {
            Ok(job) => {
                entries.push(json!({ "token": job.job_id }));
                status = StatusCode::CREATED;
            }
            Err(
                error @ (Error::Attributes(_)
                | Error::Request(ApiError { status: StatusCode::UNPROCESSABLE_ENTITY, .. })),
            ) => entries.push(error.body()),
            Err(error) if status != StatusCode::CREATED => return Err(error),
            // The remaining ones would most likely fail too, each after its own deadline.
            Err(error) => {
                entries.resize(count, error.body());
                break;
            }
        }
    }
    Ok(call.scratch.respond(status, Value::Array(entries).to_string()))
}

fn or_random(IdempotencyKey(key): IdempotencyKey) -> String {
    if key.is_empty() { Uuid::new_v4().to_string() } else { key }
}

/// Queues one submission. The same `key` and `index` yield the same job.
async fn submit(
    call: &Call,
    callbacks: &Arc<Callbacks>,
    key: &str,
    index: usize,
    given: Map<String, Value>,
) -> Result<v1::Job, Error> {
    let owned = call.clone();
    let ceilings = call.gateway.ceilings(call.caller.namespace()).await;
    let job::Translated { mut request, callback_url } =
        try_blocking(move || job::translate(&owned, given, ceilings)).await??;
    let callback = callback_url.map(|url| callbacks.reserve(call, url)).transpose()?;
    // A key may already have the greatest length of a request id.
    request.request_id = format!("judge0-{index}-{}", STANDARD.encode(digest(&SHA256, key.as_bytes())));
    let client = &call.caller.client;
    if callback.is_some() {
        match client.require_version(versions::CALLBACKS, "a stored callback").await {
            // The cluster is too old to store a callback, so only this gateway knows of it.
            Err(error) if error.code() == Some(Code::FailedPrecondition) => request.callback_url.clear(),
            checked => checked?,
        }
    }
    let is_stored = !request.callback_url.is_empty();
    Box::pin(client.pack_job(&mut request)).await?;
    let submitted = Box::pin(client.submit_job(request)).await;
    let job = submitted.map_err(|error| explain(call, key, error))?.job.unwrap_or_default();
    if let Some(callback) = callback {
        callback.spawn(job.job_id.clone(), is_stored);
    }
    Ok(job)
}

fn explain(call: &Call, key: &str, error: ClientError) -> ApiError {
    let is_unconfirmed = error.may_have_taken_effect();
    let error = ApiError::from(error);
    let template = &call.config().template;
    let namespace = call.caller.namespace();
    let message = match error.reason {
        Reason::TemplateNotFound if template.contains('/') => {
            format!(
                "there is no template {template}; create and share it, or change `judge0_template` on the gateway"
            )
        }
        Reason::TemplateNotFound => format!(
            "namespace {namespace} has no template {template}; run `sandkeeper template install judge -n {namespace}`, \
             or change `judge0_template` on the gateway"
        ),
        Reason::QuotaExceeded if error.is_permanent_limit() => {
            return ApiError { status: StatusCode::UNPROCESSABLE_ENTITY, retry_after: None, ..error };
        }
        Reason::TooManyJobs | Reason::QuotaExceeded => format!("queue is full: {}", error.message),
        _ if is_unconfirmed => format!(
            "the cluster did not confirm the submission, which may still run; to learn its token, repeat the request \
             with `Idempotency-Key: {key}`"
        ),
        _ => return error,
    };
    ApiError { status: StatusCode::SERVICE_UNAVAILABLE, message, ..error }
}
