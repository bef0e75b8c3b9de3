//! Gets, lists and deletes submissions.

use axum::http::StatusCode;
use axum::response::Response;
use sandkeeper_client::{Code, v1};
use serde_json::json;

use super::attachment::TAG;
use super::call::Call;
use super::error::Error;
use super::status::Status;
use super::view::View;
use crate::request::extract::Path;

pub(super) const MAX_BATCH: usize = 20;
const DEFAULT_PER_PAGE: u32 = 20;
const MAX_PER_PAGE: u32 = 100;

pub(super) async fn get(call: Call, Path(token): Path<String>) -> Result<Response, Error> {
    let json = render(&call, &call.view()?, &token).await?.ok_or_else(not_found)?;
    Ok(call.scratch.respond(StatusCode::OK, json))
}

pub(super) async fn batch(call: Call) -> Result<Response, Error> {
    let view = call.view()?;
    let tokens = call.parameter("tokens").unwrap_or_default();
    let tokens: Vec<_> = tokens.split(',').map(str::trim).filter(|token| !token.is_empty()).collect();
    check_batch_size("tokens", tokens.len())?;
    let mut found = Vec::new();
    for token in tokens {
        found.push(render(&call, &view, token).await?.unwrap_or_else(|| "null".to_owned()));
    }
    Ok(respond_with_list(call, found, ""))
}

pub(super) async fn list(call: Call) -> Result<Response, Error> {
    let number = |name: &str, default: u32, max: u32| {
        let Some(text) = call.parameter(name) else { return Ok(default) };
        let number = text.parse().ok().filter(|number| (1..=max).contains(number));
        number
            .ok_or_else(|| Error::bad_request(format!("invalid {name}: {text}; it must be from 1 to {max}")))
    };
    let view = call.view()?;
    let page = u64::from(number("page", 1, u32::MAX)?);
    let per_page = number("per_page", DEFAULT_PER_PAGE, MAX_PER_PAGE)?;
    let listed = list_jobs(&call, (page - 1) * u64::from(per_page), per_page).await?;
    let mut found = Vec::new();
    // Listed jobs lack their cases and attachments.
    for job in listed.jobs {
        found.extend(render(&call, &view, &job.job_id).await?);
    }
    let pages = listed.total.div_ceil(per_page.into()).max(1);
    let meta = json!({
        "current_page": page,
        "next_page": (page < pages).then_some(page + 1),
        "prev_page": (page > 1).then_some(page - 1),
        "total_pages": pages,
        "total_count": listed.total,
    });
    Ok(respond_with_list(call, found, &format!(r#","meta":{meta}"#)))
}

/// Succeeds if the token may list submissions.
pub(super) async fn authorize(call: Call) -> Result<(), Error> {
    list_jobs(&call, 0, 1).await.map(drop)
}

pub(super) async fn delete(call: Call, Path(token): Path<String>) -> Result<Response, Error> {
    let view = View::new(call.parameter("fields").as_deref(), true)?;
    let job = find(&call, &token).await?.ok_or_else(not_found)?;
    let status = Status::from_job(&job);
    if !status.is_finished() {
        let status = format!("{} ({})", status.id(), status.description());
        return Err(Error::bad_request(format!(
            "submission cannot be deleted because its status is {status}"
        )));
    }
    let request =
        v1::DeleteJobRequest { request_id: String::new(), namespace: job.namespace.clone(), job_id: token };
    let json = view.render(&call.caller.client, &call.scratch, job).await?;
    call.caller.client.delete_job(request).await?;
    Ok(call.scratch.respond(StatusCode::OK, json))
}

pub(super) fn check_batch_size(name: &str, size: usize) -> Result<(), Error> {
    if (1..=MAX_BATCH).contains(&size) {
        return Ok(());
    }
    Err(Error::bad_request(format!("`{name}` must be a list with 1 to {MAX_BATCH} entries")))
}

async fn list_jobs(call: &Call, offset: u64, limit: u32) -> Result<v1::ListJobsResponse, Error> {
    let namespace = call.caller.namespace().to_owned();
    let tag = TAG.to_owned();
    let request = v1::ListJobsRequest { namespace, tag, offset, limit, ..v1::ListJobsRequest::default() };
    Ok(call.caller.client.list_jobs(request).await?)
}

async fn find(call: &Call, token: &str) -> Result<Option<v1::Job>, Error> {
    let request = v1::GetJobRequest { job_id: token.to_owned(), wait: false, read: None };
    match call.caller.client.get_job(request).await {
        Err(error) if matches!(error.code(), Some(Code::NotFound | Code::InvalidArgument)) => Ok(None),
        found => Ok(found?.job.filter(|job| job.tag == TAG)),
    }
}

async fn render(call: &Call, view: &View, token: &str) -> Result<Option<String>, Error> {
    let Some(job) = find(call, token).await? else { return Ok(None) };
    view.render(&call.caller.client, &call.scratch, job).await.map(Some)
}

/// Frees each submission as soon as it is copied. `rest` has further members of the object.
fn respond_with_list(call: Call, submissions: Vec<String>, rest: &str) -> Response {
    let mut json = r#"{"submissions":["#.to_owned();
    for (index, submission) in submissions.into_iter().enumerate() {
        json.extend([if index == 0 { "" } else { "," }, &submission]);
    }
    json.extend(["]", rest, "}"]);
    call.scratch.respond(StatusCode::OK, json)
}

fn not_found() -> Error {
    Error::new(
        StatusCode::NOT_FOUND,
        "there is no such submission; a finished one is deleted after its retention",
    )
}
