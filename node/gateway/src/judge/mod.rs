//! Judge jobs under `/sandbox`. The cluster keeps the queue and the results, so these routes only translate.

#![allow(unused_qualifications, reason = "`utoipa::path` generates them for its parameters")]

mod body;
mod cases;
mod request;
mod response;
mod run;
mod values;
pub(crate) mod wait;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use sandkeeper_client::{Client, Reason, v1};
use serde::Deserialize;
use uuid::Uuid;

#[cfg(test)]
use self::request::JobRequest;
use self::request::with_own_field_names;
use self::response::{Job, JobList, JobQueue};
use crate::admission::Admission;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;
use crate::request::extract::{IdempotencyKey, Json, Path, Query};
use crate::rest::operation::{Operation, operations};

pub(crate) fn routes() -> Vec<Operation> {
    operations![reserve_job, list_jobs, get_job, delete_job, get_job_queue]
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct JobQuery {
    /// The job's namespace. A new job's defaults to that of the token, or else `default`.
    namespace: Option<String>,
    /// Waits until the job has finished. After 5 minutes, the job is returned as it is.
    #[serde(default)]
    wait: bool,
    /// Truncates the outputs and files of a large result to the part that the control nodes keep in memory.
    #[serde(default)]
    brief: bool,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ListQuery {
    /// Lists the jobs of this namespace, or with `*`, of all. Defaults to that of the token, or else `default`.
    namespace: Option<String>,
    /// Only jobs with this tag.
    tag: String,
    /// Only jobs that are waiting or running.
    unfinished: bool,
    /// How many jobs to skip.
    offset: u64,
    /// At most 500. Defaults to 100.
    limit: u32,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct DeleteQuery {
    /// The job's namespace.
    namespace: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct StatusQuery {
    /// Counts the jobs of this namespace, or with `*`, of all. Defaults to that of the token, or else `default`.
    namespace: Option<String>,
    /// Counts the slots of this pool of agents. Defaults to `default`.
    pool: Option<String>,
}

/// Queue a job
///
/// The job runs at most once, in a sandbox of its own, as soon as an agent has capacity.
#[cfg_attr(test, utoipa::path(
    post, path = "/sandbox/reserve", tag = "jobs",
    params(JobQuery, IdempotencyKey), request_body = JobRequest,
    responses((status = 200, description = "The job is committed.", body = Job)),
))]
async fn reserve_job(
    State(gateway): State<Gateway>,
    caller: Caller,
    Query(query): Query<JobQuery>,
    IdempotencyKey(key): IdempotencyKey,
    admission: Admission,
    request: Request,
) -> Result<Response, ApiError> {
    // A generated id goes into the error below, so that the caller can still repeat the request safely.
    let request_id = if key.is_empty() { Uuid::new_v4().to_string() } else { key.clone() };
    let namespace = query.namespace.unwrap_or_else(|| caller.namespace().to_owned());
    let mut request = body::read_job(gateway.config(), request).await?;
    request.request_id = request_id.clone();
    request.namespace = namespace;
    let client = &caller.client;
    client.pack_job(&mut request).await?;
    let submitted = client.submit_job(request).await.map_err(|error| {
        if !error.may_have_taken_effect() {
            return with_own_field_names(error);
        }
        let message = format!(
            "the cluster did not confirm the job, which may still be queued; to learn its id, repeat the request with \
             `Idempotency-Key: {request_id}`"
        );
        ApiError { message, final_attempt: key.is_empty(), ..error.into() }
    })?;
    // The body is sent and freed, and the wait may take minutes.
    admission.release_memory();
    let mut job = submitted.job.unwrap_or_default();
    let client = caller.lasting_client(&gateway);
    if query.wait {
        job = wait::until_finished(&gateway, &client, job).await?;
    }
    let id = job.job_id.clone();
    respond(&client, admission, job, query.brief).await.map_err(|error| {
        let message =
            format!("the job has run; read its result with GET /sandbox/jobs/{id}: {}", error.message);
        ApiError { message, final_attempt: key.is_empty(), ..error }
    })
}

/// List jobs
#[cfg_attr(test, utoipa::path(
    get, path = "/sandbox/jobs", tag = "jobs",
    params(ListQuery),
    responses((status = 200, description = "One page of jobs.", body = JobList)),
))]
async fn list_jobs(caller: Caller, Query(query): Query<ListQuery>) -> Result<Json<JobList>, ApiError> {
    let ListQuery { namespace, tag, unfinished, offset, limit } = query;
    let namespace = selected_namespace(&caller, namespace.as_deref());
    let request = v1::ListJobsRequest { namespace, tag, unfinished, offset, limit, read: None };
    Ok(Json(caller.client.list_jobs(request).await?.into()))
}

/// Get a job
#[cfg_attr(test, utoipa::path(
    get, path = "/sandbox/jobs/{id}", tag = "jobs",
    params(("id" = String, Path, description = "The job's id."), JobQuery),
    responses((status = 200, description = "The job, with its result if it has finished.", body = Job)),
))]
async fn get_job(
    State(gateway): State<Gateway>,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<JobQuery>,
    admission: Admission,
) -> Result<Response, ApiError> {
    let mut job = find(&caller, id).await?;
    if let Some(namespace) = query.namespace.filter(|namespace| *namespace != job.namespace) {
        let message = format!("job {} was not found in namespace {namespace}", job.job_id);
        return Err(ApiError::new(Reason::JobNotFound, message));
    }
    let client = caller.lasting_client(&gateway);
    if query.wait {
        job = wait::until_finished(&gateway, &client, job).await?;
    }
    respond(&client, admission, job, query.brief).await
}

/// Delete a job
///
/// A job that has not finished is cancelled.
#[cfg_attr(test, utoipa::path(
    delete, path = "/sandbox/jobs/{id}", tag = "jobs",
    params(("id" = String, Path, description = "The job's id."), DeleteQuery, IdempotencyKey),
    responses((status = 204, description = "The job and its result are deleted.")),
))]
async fn delete_job(
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<DeleteQuery>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    let namespace = match query.namespace {
        Some(namespace) => namespace,
        None => match find(&caller, id.clone()).await {
            Ok(job) => job.namespace,
            // An earlier request with the same key may have deleted the job.
            Err(error) if error.status == StatusCode::NOT_FOUND => caller.namespace().to_owned(),
            Err(error) => return Err(error),
        },
    };
    let deleted = caller.client.delete_job(v1::DeleteJobRequest { request_id, namespace, job_id: id }).await;
    deleted.map_err(with_own_field_names)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Count jobs and slots
#[cfg_attr(test, utoipa::path(
    get, path = "/sandbox/status", tag = "jobs",
    params(StatusQuery),
    responses((status = 200, description = "The counts, which are the same at every gateway.", body = JobQueue)),
))]
async fn get_job_queue(caller: Caller, Query(query): Query<StatusQuery>) -> Result<Json<JobQueue>, ApiError> {
    let namespace = selected_namespace(&caller, query.namespace.as_deref());
    let request = v1::GetJobQueueRequest { namespace, pool: query.pool.unwrap_or_default(), read: None };
    Ok(Json(caller.client.job_queue(request).await?.into()))
}

/// Empty means all namespaces.
fn selected_namespace(caller: &Caller, given: Option<&str>) -> String {
    match given {
        Some("*") => caller.identity.namespace.clone(),
        given => given.filter(|name| !name.is_empty()).unwrap_or(caller.namespace()).to_owned(),
    }
}

async fn respond(
    client: &Client,
    admission: Admission,
    job: v1::Job,
    brief: bool,
) -> Result<Response, ApiError> {
    if brief {
        return Ok(Json(Job::from(job)).into_response());
    }
    body::full_job(client, admission, job).await
}

async fn find(caller: &Caller, job_id: String) -> Result<v1::Job, ApiError> {
    let found = caller.client.get_job(v1::GetJobRequest { job_id, wait: false, read: None }).await;
    Ok(found.map_err(with_own_field_names)?.job.unwrap_or_default())
}
