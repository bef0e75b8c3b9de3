//! The JSON of jobs and of their queue.

use sandkeeper_client::v1;
use serde::Serialize;

use super::run::JobRun;
use crate::rest::Time;

/// A command that runs at most once. Until it has finished, its output is empty and its measurements are null. With
/// cases, its measurements are the highest of any case.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct Job {
    /// Also the id of the job's sandbox.
    id: String,
    namespace: String,
    status: JobStatus,
    /// Why the job is waiting or has failed.
    reason: String,
    tag: String,
    #[serde(flatten)]
    run: JobRun,
    /// `accepted` means that it has compiled.
    compile: Option<CaseResult>,
    /// One for each case of the request, unless the job has failed without reaching them.
    cases: Vec<CaseResult>,
    summary: Option<CaseSummary>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    groups: Vec<GroupResult>,
    create_time: Option<Time>,
    finish_time: Option<Time>,
    /// When the finished job will be deleted.
    expire_time: Option<Time>,
}

/// `exited` means within the limits, with any exit code, or that the cases were judged. `failed` means that the command
/// could not be run, that a checker has failed, or that the result was lost.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum JobStatus {
    Waiting,
    Running,
    Exited,
    TimeLimit,
    MemoryLimit,
    Failed,
    OutputLimit,
    CompileError,
}

impl From<v1::Job> for Job {
    fn from(job: v1::Job) -> Self {
        let status = match job.status() {
            v1::JobStatus::Waiting => JobStatus::Waiting,
            v1::JobStatus::Running => JobStatus::Running,
            v1::JobStatus::Exited => JobStatus::Exited,
            v1::JobStatus::TimeLimit => JobStatus::TimeLimit,
            v1::JobStatus::MemoryLimit => JobStatus::MemoryLimit,
            v1::JobStatus::OutputLimit => JobStatus::OutputLimit,
            v1::JobStatus::CompileError => JobStatus::CompileError,
            v1::JobStatus::Failed | v1::JobStatus::Unspecified => JobStatus::Failed,
        };
        let result = job.result.unwrap_or_default();
        // The job shows its own output in the same form as that of a case.
        let run = v1::CaseResult {
            exit_code: result.exit_code,
            signal: result.signal,
            stdout: result.stdout,
            stderr: result.stderr,
            stdout_truncated: result.stdout_truncated,
            stderr_truncated: result.stderr_truncated,
            wall_time: result.wall_time,
            cpu_time: result.cpu_time,
            peak_memory_bytes: result.peak_memory_bytes,
            files: result.files,
            ..v1::CaseResult::default()
        };
        Self {
            id: job.job_id,
            namespace: job.namespace,
            status,
            reason: job.reason,
            tag: job.tag,
            run: run.into(),
            compile: result.compile.map(|compile| (*compile).into()),
            cases: result.cases.into_iter().map(Into::into).collect(),
            summary: result.summary.map(Into::into),
            groups: result
                .groups
                .into_iter()
                .map(|group| GroupResult {
                    name: group.name,
                    summary: group.summary.unwrap_or_default().into(),
                })
                .collect(),
            create_time: Time::from_nanos(job.create_time),
            finish_time: Time::from_nanos(job.finish_time),
            expire_time: Time::from_nanos(job.expire_time),
        }
    }
}

/// The outcome of a case, or of a compiler.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct CaseResult {
    status: CaseStatus,
    /// The limit that was exceeded, the first difference, or a checker's comment. It may quote the expected output.
    message: String,
    /// Present if the job has points or groups, or if its checker has awarded points.
    #[serde(skip_serializing_if = "Option::is_none")]
    score: Option<f64>,
    #[serde(flatten)]
    run: JobRun,
}

impl From<v1::CaseResult> for CaseResult {
    fn from(mut case: v1::CaseResult) -> Self {
        Self {
            status: case.status().into(),
            message: std::mem::take(&mut case.message),
            score: case.score,
            run: case.into(),
        }
    }
}

/// `skipped` means that the compiler, an earlier case or the job has failed.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum CaseStatus {
    Accepted,
    WrongAnswer,
    TimeLimit,
    MemoryLimit,
    OutputLimit,
    RuntimeError,
    Skipped,
    PartiallyAccepted,
}

impl From<v1::CaseStatus> for CaseStatus {
    fn from(status: v1::CaseStatus) -> Self {
        match status {
            v1::CaseStatus::Accepted => Self::Accepted,
            v1::CaseStatus::WrongAnswer => Self::WrongAnswer,
            v1::CaseStatus::TimeLimit => Self::TimeLimit,
            v1::CaseStatus::MemoryLimit => Self::MemoryLimit,
            v1::CaseStatus::OutputLimit => Self::OutputLimit,
            v1::CaseStatus::RuntimeError => Self::RuntimeError,
            v1::CaseStatus::PartiallyAccepted => Self::PartiallyAccepted,
            v1::CaseStatus::Skipped | v1::CaseStatus::Unspecified => Self::Skipped,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct CaseSummary {
    /// The status of the first case that is not accepted, or else `accepted`.
    verdict: CaseStatus,
    accepted: u32,
    total: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    score: Option<f64>,
    /// Absent if a checker may award any points for some case.
    #[serde(skip_serializing_if = "Option::is_none")]
    max_score: Option<f64>,
}

impl From<v1::CaseSummary> for CaseSummary {
    fn from(summary: v1::CaseSummary) -> Self {
        let v1::CaseSummary { accepted, total, score, max_score, .. } = summary;
        Self { verdict: summary.verdict().into(), accepted, total, score, max_score }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct GroupResult {
    name: String,
    #[serde(flatten)]
    summary: CaseSummary,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct JobList {
    /// The newest first, without their outputs, files and cases.
    jobs: Vec<Job>,
    /// All matching jobs, whatever the offset and the limit.
    total: u64,
}

impl From<v1::ListJobsResponse> for JobList {
    fn from(list: v1::ListJobsResponse) -> Self {
        Self { jobs: list.jobs.into_iter().map(Into::into).collect(), total: list.total }
    }
}

/// The unfinished jobs and the slots for them.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct JobQueue {
    /// The slots that a job can take now.
    available_count: u64,
    /// The jobs that wait for a slot.
    waiting_count: u64,
    /// The jobs that are starting or running.
    processing_count: u64,
    /// All slots of the agents that take jobs. Other sandboxes use them too.
    capacity: u64,
}

impl From<v1::GetJobQueueResponse> for JobQueue {
    fn from(queue: v1::GetJobQueueResponse) -> Self {
        Self {
            available_count: queue.available_slots,
            waiting_count: queue.waiting,
            processing_count: queue.running,
            capacity: queue.slots,
        }
    }
}
