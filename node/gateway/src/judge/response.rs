//! The JSON of jobs and of their queue.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::extract::Seconds;
use crate::rest::Time;

/// A command that runs at most once. Until it has finished, its output is empty and its measurements are null.
#[derive(Serialize, ToSchema)]
pub(super) struct Job {
    /// Also the id of the job's sandbox.
    id: String,
    namespace: String,
    status: JobStatus,
    /// Why the job is waiting or has failed.
    reason: String,
    /// The command's exit code, or 128 plus the number of the signal that killed it.
    exit_code: Option<i32>,
    /// Bytes that are not UTF-8 are replaced by U+FFFD.
    stdout: String,
    stderr: String,
    /// The exact bytes of `stdout`. Present only if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    stdout_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stderr_base64: Option<String>,
    /// The command wrote more than `output_limit`, and the rest was discarded.
    stdout_truncated: bool,
    stderr_truncated: bool,
    wall_time: Option<Seconds>,
    /// User time plus system time. Null if the agent cannot measure it.
    cpu_time: Option<Seconds>,
    /// Null if the agent cannot measure it.
    peak_memory_bytes: Option<u64>,
    create_time: Option<Time>,
    finish_time: Option<Time>,
    /// When the finished job will be deleted.
    expire_time: Option<Time>,
}

/// `exited` means within the limits, with any exit code. `failed` means that the command could not be run, or that its
/// result was lost.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum JobStatus {
    Waiting,
    Running,
    Exited,
    TimeLimit,
    MemoryLimit,
    Failed,
}

impl From<v1::Job> for Job {
    fn from(job: v1::Job) -> Self {
        let status = match job.status() {
            v1::JobStatus::Waiting => JobStatus::Waiting,
            v1::JobStatus::Running => JobStatus::Running,
            v1::JobStatus::Exited => JobStatus::Exited,
            v1::JobStatus::TimeLimit => JobStatus::TimeLimit,
            v1::JobStatus::MemoryLimit => JobStatus::MemoryLimit,
            v1::JobStatus::Failed | v1::JobStatus::Unspecified => JobStatus::Failed,
        };
        let result = job.result.unwrap_or_default();
        let exact = |bytes: &[u8]| str::from_utf8(bytes).is_err().then(|| STANDARD.encode(bytes));
        Self {
            id: job.job_id,
            namespace: job.namespace,
            status,
            reason: job.reason,
            exit_code: result.exit_code,
            stdout: String::from_utf8_lossy(&result.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&result.stderr).into_owned(),
            stdout_base64: exact(&result.stdout),
            stderr_base64: exact(&result.stderr),
            stdout_truncated: result.stdout_truncated,
            stderr_truncated: result.stderr_truncated,
            wall_time: Seconds::from_wire(result.wall_time),
            cpu_time: Seconds::from_wire(result.cpu_time),
            peak_memory_bytes: result.peak_memory_bytes,
            create_time: Time::of(job.create_time),
            finish_time: Time::of(job.finish_time),
            expire_time: Time::of(job.expire_time),
        }
    }
}

/// The unfinished jobs and the slots for them.
#[derive(Serialize, ToSchema)]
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
