//! `JobService`: commands that run at most once, each in a sandbox of its own.

use sandkeeper_proto::v1;

use super::access::IDEMPOTENT;
use super::change;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::versions::{CALLBACKS, JUDGE, LINKED_TESTS, PACKAGE_RULES, SCORES};

impl Client {
    /// Queues a job. The call does not wait for it to run. A large request needs [`Self::pack_job`] first.
    pub async fn submit_job(
        &self,
        request: v1::SubmitJobRequest,
    ) -> Result<v1::SubmitJobResponse, ClientError> {
        if let Some(feature) = job_feature(&request) {
            self.require_version(JUDGE, feature).await?;
        }
        if let Some(field) = request.task.as_ref().and_then(v1::JobTask::scoring_field) {
            self.require_version(SCORES, field).await?;
        }
        if let Some(field) = request.task.as_ref().and_then(v1::JobTask::package_field) {
            self.require_version(LINKED_TESTS, field).await?;
        }
        if let Some(field) = request.task.as_ref().and_then(v1::JobTask::rule_field) {
            self.require_version(PACKAGE_RULES, field).await?;
        }
        if !request.callback_url.is_empty() {
            self.require_version(CALLBACKS, "a job with a callback").await?;
        }
        self.check_spec(request.sandbox.as_ref()).await?;
        change!(self, Kind::SHORT, request)
    }

    /// Returns a job. With `wait`, the call returns when the job has finished, or else shortly before the deadline.
    pub async fn get_job(&self, request: v1::GetJobRequest) -> Result<v1::GetJobResponse, ClientError> {
        let kind = if request.wait { Kind::LONG } else { Kind::SHORT };
        self.unary(kind, &request).await
    }

    /// Returns one page of jobs, the newest first, without their outputs, files and cases.
    pub async fn list_jobs(&self, request: v1::ListJobsRequest) -> Result<v1::ListJobsResponse, ClientError> {
        self.require_version(JUDGE, "listing jobs").await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Deletes a job with its result, and cancels it if it has not finished.
    pub async fn delete_job(
        &self,
        request: v1::DeleteJobRequest,
    ) -> Result<v1::DeleteJobResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// For gateways: returns one page of the unclaimed callbacks of finished jobs.
    pub async fn list_job_callbacks(
        &self,
        page_token: &str,
    ) -> Result<v1::ListJobCallbacksResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::ListJobCallbacksRequest { page_token: page_token.into() }).await
    }

    /// For gateways: takes or renews the sole right to deliver a job's callback. `holder` is a random number.
    pub async fn claim_job_callback(
        &self,
        job_id: &str,
        holder: u64,
    ) -> Result<v1::ClaimJobCallbackResponse, ClientError> {
        self.unary(IDEMPOTENT, &v1::ClaimJobCallbackRequest { job_id: job_id.into(), holder }).await
    }

    /// For gateways: removes a callback that was delivered or given up.
    pub async fn finish_job_callback(
        &self,
        job_id: &str,
    ) -> Result<v1::FinishJobCallbackResponse, ClientError> {
        self.unary(IDEMPOTENT, &v1::FinishJobCallbackRequest { job_id: job_id.into() }).await
    }

    /// Counts the unfinished jobs and the free capacity.
    pub async fn job_queue(
        &self,
        request: v1::GetJobQueueRequest,
    ) -> Result<v1::GetJobQueueResponse, ClientError> {
        self.unary(Kind::SHORT, &request).await
    }
}

/// Names a feature of cluster version 15 that the request uses.
pub(crate) fn job_feature(request: &v1::SubmitJobRequest) -> Option<&'static str> {
    let task = request.task.as_ref()?;
    let features = [
        ("a job with cases", !task.cases.is_empty()),
        ("compile", task.compile.is_some()),
        ("a checker", task.checker.is_some()),
        ("an interactor", task.interactor.is_some()),
        ("stop_on_failure", task.stop_on_failure),
        ("comparison", task.comparison != 0),
        ("tolerance", task.tolerance.is_some()),
        ("cpu_time_limit", task.cpu_time_limit.is_some()),
        ("stack_limit", task.stack_limit != 0),
        ("process_limit", task.process_limit != 0),
        ("file_size_limit", task.file_size_limit != 0),
        ("run_memory_limit", task.run_memory_limit != 0),
        ("max_output", task.max_output != 0),
        ("pin_cpu", task.pin_cpu),
        ("collect", !task.collect.is_empty()),
        ("a job with blobs", task.stdin_blob.is_some() || task.files.iter().any(|file| file.blob.is_some())),
        ("a job with more than 64 files", task.files.len() > 64),
        ("an output_limit above 262144", task.output_limit > 262_144),
        ("a job with a tag", !request.tag.is_empty()),
        ("a job with an attachment", request.attachment.is_some()),
    ];
    features.into_iter().find_map(|(name, is_used)| is_used.then_some(name))
}
