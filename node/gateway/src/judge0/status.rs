//! Judge0's statuses, and which one a job has.

use sandkeeper_client::v1::{self, CaseStatus, JobStatus};
use serde_json::{Value, json};

/// In the order of their ids, from 1.
const DESCRIPTIONS: [&str; 14] = [
    "In Queue",
    "Processing",
    "Accepted",
    "Wrong Answer",
    "Time Limit Exceeded",
    "Compilation Error",
    "Runtime Error (SIGSEGV)",
    "Runtime Error (SIGXFSZ)",
    "Runtime Error (SIGFPE)",
    "Runtime Error (SIGABRT)",
    "Runtime Error (NZEC)",
    "Runtime Error (Other)",
    "Internal Error",
    "Exec Format Error",
];
const SIGABRT: i32 = 6;
const SIGFPE: i32 = 8;
const SIGSEGV: i32 = 11;
const SIGXFSZ: i32 = 25;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    InQueue = 1,
    Processing,
    Accepted,
    WrongAnswer,
    TimeLimit,
    CompilationError,
    Sigsegv,
    Sigxfsz,
    Sigfpe,
    Sigabrt,
    NonZeroExit,
    OtherError,
    InternalError,
    ExecFormatError,
}

impl Status {
    pub(super) fn from_job(job: &v1::Job) -> Self {
        match job.status() {
            JobStatus::Waiting => Self::InQueue,
            JobStatus::Running => Self::Processing,
            JobStatus::CompileError => Self::CompilationError,
            JobStatus::Failed => Self::InternalError,
            _ => deciding_run(job).map_or(Self::InternalError, Self::from_run),
        }
    }

    fn from_run(run: &v1::CaseResult) -> Self {
        match (run.status(), run.signal) {
            (CaseStatus::Accepted, _) => Self::Accepted,
            (CaseStatus::WrongAnswer, _) => Self::WrongAnswer,
            (CaseStatus::TimeLimit, _) => Self::TimeLimit,
            (CaseStatus::OutputLimit, _) | (CaseStatus::RuntimeError, Some(SIGXFSZ)) => Self::Sigxfsz,
            (CaseStatus::RuntimeError, Some(SIGSEGV)) => Self::Sigsegv,
            (CaseStatus::RuntimeError, Some(SIGFPE)) => Self::Sigfpe,
            (CaseStatus::RuntimeError, Some(SIGABRT)) => Self::Sigabrt,
            (CaseStatus::RuntimeError, None) if run.exit_code.is_none() => Self::ExecFormatError,
            (CaseStatus::RuntimeError, None) => Self::NonZeroExit,
            _ => Self::OtherError,
        }
    }

    pub(super) fn is_finished(self) -> bool {
        !matches!(self, Self::InQueue | Self::Processing)
    }

    pub(super) fn id(self) -> usize {
        self as usize
    }

    pub(super) fn description(self) -> &'static str {
        DESCRIPTIONS[self.id() - 1]
    }
}

/// All statuses, as `/statuses` has them.
pub(super) fn all() -> Value {
    DESCRIPTIONS
        .iter()
        .zip(1..)
        .map(|(description, id)| json!({ "id": id, "description": description }))
        .collect()
}

/// The runs that took place.
pub(super) fn runs(job: &v1::Job) -> impl Iterator<Item = &v1::CaseResult> {
    job.result.iter().flat_map(|result| &result.cases).filter(|run| run.status() != CaseStatus::Skipped)
}

/// The run that failed, or else the first.
pub(super) fn deciding_run(job: &v1::Job) -> Option<&v1::CaseResult> {
    runs(job).find(|run| run.status() != CaseStatus::Accepted).or_else(|| runs(job).next())
}

/// Explains the status. It never quotes the expected output, because sites show it to contestants.
pub(super) fn message(job: &v1::Job) -> Option<String> {
    let result = job.result.as_ref()?;
    let run = match Status::from_job(job) {
        Status::InternalError => {
            return Some(if result.error.is_empty() { &job.reason } else { &result.error }.clone());
        }
        Status::CompilationError => {
            result.compile.as_ref().filter(|run| run.status() != CaseStatus::RuntimeError)?
        }
        Status::ExecFormatError => return Some(deciding_run(job)?.message.clone()),
        _ => deciding_run(job)?,
    };
    Some(match (run.status(), run.signal) {
        (CaseStatus::TimeLimit, _) => "Time limit exceeded".to_owned(),
        (CaseStatus::MemoryLimit, _) => "Memory limit exceeded".to_owned(),
        (CaseStatus::OutputLimit, _) => "Output or file size limit exceeded".to_owned(),
        (CaseStatus::RuntimeError, Some(signal)) => format!("Killed by signal {signal}"),
        (CaseStatus::RuntimeError, None) => format!("Exited with error status {}", run.exit_code?),
        _ if run.stdout_truncated || run.stderr_truncated => {
            "Only the beginning of the output was kept".to_owned()
        }
        _ => return None,
    })
}
