//! Reads job requests and writes results. Both can be large, so they count towards the gateway's memory, and are converted
//! outside the async runtime.

use std::io;

use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use sandkeeper_async::try_blocking;
use sandkeeper_client::{Client, Reason, v1};

use super::request::JobRequest;
use super::response::Job;
use crate::admission::Admission;
use crate::config::Config;
use crate::error::ApiError;
use crate::request::extract::{Json, MAX_BODY_BYTES, count_values, parse_json, read_body_within};

/// A body may take one in this many bytes of the gateway's memory, so that it fits twice into a namespace's share.
const MEMORY_PER_BODY: usize = 5;
/// A parsed value takes far more memory than its JSON. A valid job has fewer.
const MAX_VALUES: usize = 65_536;
/// The bytes that admission control reserves for a full result of unknown size.
const FULL_RESULT_BYTES: usize = 32 << 20;

/// Reads a new job. Its request id and namespace are left empty.
pub(super) async fn read_job(config: &Config, request: Request) -> Result<v1::SubmitJobRequest, ApiError> {
    let admission = Admission::from_extensions(request.extensions());
    let limit = MAX_BODY_BYTES.max(config.body_bytes() / MEMORY_PER_BODY);
    let advice = r#"upload large data with POST /v1/blobs, and refer to it as {"blob": "sha256:..."}"#;
    let body = read_body_within(request, limit, advice).await?;
    if body.len() <= MAX_BODY_BYTES {
        return parse(body);
    }
    convert_off_runtime(move || {
        // The parsed job is a second copy of the data.
        admission.hold(body.len())?;
        parse(body)
    })
    .await
}

fn parse(body: Vec<u8>) -> Result<v1::SubmitJobRequest, ApiError> {
    if count_values(&body) > MAX_VALUES {
        return Err(ApiError::invalid("body", format_args!("must have at most {MAX_VALUES} JSON values")));
    }
    let request: JobRequest = parse_json(&body)?;
    drop(body);
    request.into_submit()
}

/// Responds with a job and its complete result.
pub(super) async fn full_job(
    client: &Client,
    admission: Admission,
    mut job: v1::Job,
) -> Result<Response, ApiError> {
    let Some(blob) = job.result.as_ref().and_then(|result| result.full_result.as_ref()) else {
        return Ok(Json(Job::from(job)).into_response());
    };
    admission.hold(blob.length.map_or(FULL_RESULT_BYTES, |length| length as usize))?;
    client.load_full_result(&mut job).await?;
    let json = convert_off_runtime(move || {
        // Escapes can make the JSON several times as large as the output.
        let job = Job::from(job);
        let mut size = ByteCount(0);
        serde_json::to_writer(&mut size, &job).map_err(internal)?;
        admission.hold(size.0)?;
        let mut json = Vec::with_capacity(size.0);
        serde_json::to_writer(&mut json, &job).map_err(internal)?;
        Ok(admission.into_body(json))
    });
    Ok(([(CONTENT_TYPE, "application/json")], json.await?).into_response())
}

struct ByteCount(usize);

impl io::Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a conversion on a blocking thread, and reports its panic as an internal error.
async fn convert_off_runtime<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    try_blocking(work).await.map_err(internal)?
}

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Reason::Internal, format!("cannot convert the job: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_job_bodies() {
        let samples = [
            r#"{"image":"a","command":"cat","time_limit":"1s 5ms","memory_limit":"1.5GiB","stdin":{"base64":"YQ=="}}"#,
            r#"{"image":"a","command":["a"],"compile":{"command":"cc","time_limit":1.5},"cases":[{"stdin":"1"}]}"#,
            r#"{"template":"a/b","command":"a","files":{"a":{"text":"\"","executable":true}},"output_limit":9}"#,
        ];
        test_fuzz::fuzz_text!("job bodies", samples, |text: &str| {
            parse(text.into()).inspect_err(|error| assert_eq!(error.status, 400, "{error:?}")).is_ok()
        });
    }
}
