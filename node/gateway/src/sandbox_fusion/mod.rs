//! `POST /run_code` of `SandboxFusion`, with which trainers such as verl grade programs.
//!
//! A request is a job with one case, in the template and with the languages of Judge0's API. Only a job that has run
//! its program gives the status 200. Everything else is a `SandboxError`, so that no failure of ours reads as the program's.

mod request;
mod response;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use sandkeeper_async::blocking;
use sandkeeper_client::{Client, Reason, Retry, v1};
use serde_json::json;

use self::request::RunCode;
use crate::admission::Admission;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::judge::wait::until_finished;
use crate::request::auth::{Caller, basic_token, presented_token};
use crate::request::extract::{count_values, parse_json, read_body_within};

/// Tests of competitive problems have inputs of many megabytes.
const MAX_BODY_BYTES: usize = 64 << 20;
/// A parsed value takes many times the memory of its text. A job has at most 1,024 files.
const MAX_VALUES: usize = 2048;
/// JSON's escapes and base64 make a response larger than its result.
const RESPONSE_FACTOR: usize = 3;

pub(crate) fn routes() -> Router<Gateway> {
    Router::new().route("/run_code", post(run_code))
}

async fn run_code(State(gateway): State<Gateway>, admission: Admission, request: Request) -> Response {
    match Box::pin(run(&gateway, &admission, request)).await {
        Ok(json) => ([(CONTENT_TYPE, "application/json")], admission.into_body(json)).into_response(),
        Err(error) => {
            let body = json!({ "status": "SandboxError", "message": error.message, "files": {} });
            // verl repeats a request only after this status. A program has no network, so it can safely run again.
            let status = if error.retry == Retry::Never { error.status } else { StatusCode::GATEWAY_TIMEOUT };
            ApiError { status, ..error }.into_response().map(|_| body.to_string().into())
        }
    }
}

async fn run(gateway: &Gateway, admission: &Admission, request: Request) -> Result<Vec<u8>, ApiError> {
    // The clients have no setting for a token, but they send the password of their URL.
    let token =
        presented_token(request.headers()).map(str::to_owned).or_else(|| basic_token(request.headers()));
    let token = token.ok_or_else(|| {
        ApiError::unauthenticated(
            "the request has no token; put one into the URL, as in https://:TOKEN@HOST/run_code",
        )
    })?;
    let caller = Caller::admit(gateway, &token, admission).await?;
    let body =
        read_body_within(request, MAX_BODY_BYTES, "send larger tests as blobs to /sandbox/reserve").await?;
    admission.hold(2 * body.len())?;
    let owned = gateway.clone();
    let namespace = caller.namespace().to_owned();
    let mut submit = blocking(move || {
        if count_values(&body) > MAX_VALUES {
            return Err(ApiError::invalid("body", format_args!("must have at most {MAX_VALUES} values")));
        }
        parse_json::<RunCode>(&body)?.into_job(&owned.config().judge0, namespace)
    })
    .await?;
    Box::pin(caller.client.pack_job(&mut submit)).await?;
    let submitted = Box::pin(caller.client.submit_job(submit))
        .await
        .map_err(|error| with_template_advice(error.into(), caller.namespace()))?;
    admission.release_memory();

    let job = submitted.job.unwrap_or_default();
    let client = caller.lasting_client(gateway);
    let mut cancel_on_drop = CancelOnDrop { gateway, job: Some((client.clone(), deletion(&job))) };
    let mut job = until_finished(gateway, &client, job).await?;
    let Some(result) = &job.result else {
        return Err(ApiError::new(
            Reason::DeadlineExceeded,
            format!("the job has not finished: {}", job.reason),
        ));
    };
    cancel_on_drop.job = None;
    let stored = result.full_result.as_ref().and_then(|blob| blob.length);
    admission.hold(RESPONSE_FACTOR * stored.unwrap_or(0) as usize)?;
    Box::pin(client.load_full_result(&mut job)).await?;
    blocking(move || Ok(response::describe(&job)?.to_string().into_bytes())).await
}

fn with_template_advice(error: ApiError, namespace: &str) -> ApiError {
    if error.reason != Reason::TemplateNotFound {
        return error;
    }
    let advice = format!(
        "run `sandkeeper template install judge -n {namespace}`, or change `judge0_template` on the gateway"
    );
    ApiError { message: format!("{}; {advice}", error.message), ..error }
}

fn deletion(job: &v1::Job) -> v1::DeleteJobRequest {
    v1::DeleteJobRequest {
        namespace: job.namespace.clone(),
        job_id: job.job_id.clone(),
        ..Default::default()
    }
}

/// Cancels a job whose result nobody will read, as when its client has disconnected.
struct CancelOnDrop<'a> {
    gateway: &'a Gateway,
    job: Option<(Client, v1::DeleteJobRequest)>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let Some((client, request)) = self.job.take() else { return };
        self.gateway.tasks().spawn(async move {
            if let Err(error) = Box::pin(client.delete_job(request)).await {
                tracing::debug!(%error, "cannot cancel a job without a caller; its own limits end it");
            }
        });
    }
}
