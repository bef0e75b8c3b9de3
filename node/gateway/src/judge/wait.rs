//! Waits for the result of a job, through elections and restarts of control nodes.

use std::time::Duration;

use sandkeeper_client::v1::{self, JobStatus};
use sandkeeper_client::{Client, Code};
use tokio::time::{sleep, timeout};

use crate::error::ApiError;
use crate::gateway::Gateway;

/// The longest wait of one request.
const MAX_WAIT: Duration = Duration::from_secs(5 * 60);
/// The longest wait in one call, so that a control node that hangs delays a result by no more than this.
const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// The pause between two calls.
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// Returns the job once it has finished. If the wait ends for another reason, returns the job as it was last seen, so that
/// the caller learns its id. Fails only if the job no longer exists.
pub(crate) async fn until_finished(
    gateway: &Gateway,
    client: &Client,
    mut job: v1::Job,
) -> Result<v1::Job, ApiError> {
    let client = client.with_deadline(CALL_DEADLINE);
    let polling = async {
        while is_unfinished(&job) {
            match client
                .get_job(v1::GetJobRequest { job_id: job.job_id.clone(), wait: true, read: None })
                .await
            {
                Ok(found) => job = found.job.unwrap_or_default(),
                Err(error) => match error.code() {
                    Some(Code::NotFound) => {
                        let message =
                            format!("job {} was deleted while this request waited for it", job.job_id);
                        return Err(ApiError { message, ..ApiError::from(error).without_retry() });
                    }
                    // The token has ended, so no later call can succeed.
                    Some(Code::Unauthenticated | Code::PermissionDenied) => break,
                    _ => tracing::debug!(%error, job_id = job.job_id, "cannot wait for a job; retrying"),
                },
            }
            if is_unfinished(&job) {
                sleep(POLL_PAUSE).await;
            }
        }
        Ok(())
    };
    let waited = gateway.stopping().run_until_cancelled(timeout(MAX_WAIT, polling)).await;
    match waited {
        Some(Ok(Err(deleted))) => Err(deleted),
        _ => Ok(job),
    }
}

fn is_unfinished(job: &v1::Job) -> bool {
    matches!(job.status(), JobStatus::Waiting | JobStatus::Running)
}
