//! Describes a finished job.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::Reason;
use sandkeeper_client::v1::{self, CaseStatus, JobStatus};
use serde_json::{Value, json};

use crate::error::ApiError;

/// Fails unless the result says completely what the program did.
pub(super) fn describe(job: &v1::Job) -> Result<Value, ApiError> {
    let result = job.result.as_ref().filter(|result| result.status() != JobStatus::Failed);
    let result = result
        .ok_or_else(|| ApiError::new(Reason::Unavailable, format!("the job has failed: {}", job.reason)))?;
    let run = result.cases.first().filter(|run| run.status() != CaseStatus::Skipped);
    // Without an exit code and a signal, the program never ran.
    if let Some(run) =
        run.filter(|run| run.status() == CaseStatus::RuntimeError && run.exit_code.or(run.signal).is_none())
    {
        return Err(ApiError::new(
            Reason::CanNotStart,
            format!("the program has not started: {}", run.message),
        ));
    }
    let is_success = run.is_some_and(|run| run.status() == CaseStatus::Accepted);
    let files = run.map_or(&[][..], |run| &run.files);
    if is_success && (run.is_some_and(|run| run.stdout_truncated) || files.iter().any(|file| file.truncated))
    {
        let message = "the program has succeeded, but its output and files cannot be returned whole; they may have 31 MiB, \
                       and need a volume store beyond 64 KiB";
        return Err(ApiError::with_status(StatusCode::INSUFFICIENT_STORAGE, Reason::DataLoss, message));
    }
    let files: BTreeMap<_, _> =
        files.iter().map(|file| (&file.path, STANDARD.encode(&file.content))).collect();
    Ok(json!({
        "status": if is_success { "Success" } else { "Failed" },
        "message": "",
        "compile_result": result.compile.as_deref().map(command_result),
        "run_result": run.map(command_result),
        "executor_pod_name": null,
        "files": files,
    }))
}

fn command_result(run: &v1::CaseResult) -> Value {
    let seconds = |time: Option<prost_types::Duration>| Some(Duration::try_from(time?).ok()?.as_secs_f64());
    // As in Python's `subprocess`, a signal gives a negative code.
    let exit_code = run.signal.map(|signal| -signal).or(run.exit_code);
    let mut stderr = String::from_utf8_lossy(&run.stderr).into_owned();
    let (status, return_code) = match run.status() {
        CaseStatus::Accepted | CaseStatus::RuntimeError => ("Finished", exit_code),
        CaseStatus::TimeLimit => ("TimeLimitExceeded", None),
        // The API has no status for other limits. Clients look at the code, and people at standard error.
        _ => {
            stderr = format!("{stderr}\nsandkeeper: {}\n", run.message);
            ("Finished", exit_code.filter(|code| *code != 0).or(Some(1)))
        }
    };
    json!({
        "status": status,
        "execution_time": seconds(run.wall_time),
        "cpu_time": seconds(run.cpu_time),
        "return_code": return_code,
        "stdout": String::from_utf8_lossy(&run.stdout),
        "stderr": stderr,
    })
}
