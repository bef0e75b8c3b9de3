//! Jobs: their input, results, limits, commands and events.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::CreateSandbox;
use crate::ids::{Label, SandboxId};
use crate::limits::{MAX_TEXT_BYTES, Violation, check_program};

/// The most bytes of a job's command, stdin and files. They share one entry with the job's sandbox.
pub const MAX_JOB_INPUT_BYTES: usize = 512 * 1024;
/// The most files of a job. Its agent writes them one after the other.
pub const MAX_JOB_FILES: usize = 64;
/// The highest limit for a job's stdout, and for its stderr. Both share one entry.
pub const MAX_JOB_OUTPUT_BYTES: u32 = 256 * 1024;
/// The most bytes of all jobs, as [`crate::Job::bytes`] counts them. Every control node holds them in memory.
pub const MAX_JOB_BYTES: u64 = 1 << 30;
const MIN_TIME_LIMIT: i64 = 1_000_000;
const MAX_TIME_LIMIT: i64 = 3_600_000_000_000;
const MIN_RETENTION: i64 = 1_000_000_000;
const MAX_RETENTION: i64 = 86_400_000_000_000;

/// What a job runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobInput {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The whole standard input.
    pub stdin: Blob,
    /// Written before the command starts.
    pub files: Vec<JobFile>,
    /// Who runs the command. Empty: the sandbox's user.
    pub user: String,
    /// In nanoseconds.
    pub time_limit: i64,
    /// How many bytes of each output stream are kept.
    pub output_limit: u32,
}

/// A file of a [`JobInput`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobFile {
    /// Its path in the sandbox.
    pub path: String,
    /// Its content.
    pub content: Blob,
    /// Whether it can be run.
    pub executable: bool,
}

impl JobInput {
    /// What counts towards [`MAX_JOB_INPUT_BYTES`].
    pub fn bytes(&self) -> usize {
        let files = self.files.iter().map(|file| file.path.len() + file.content.0.len());
        self.command.iter().map(String::len).chain(files).sum::<usize>()
            + self.stdin.0.len()
            + self.user.len()
    }
}

/// How a job has ended. Variants are append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Verdict {
    /// The command could not be run, or its result was lost.
    #[default]
    Failed,
    /// The command exited within its limits.
    Exited,
    /// The command reached its time limit.
    TimeLimit,
    /// The sandbox ran out of memory.
    MemoryLimit,
}

/// The result of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobResult {
    /// How it has ended.
    pub verdict: Verdict,
    /// Set if the command has exited.
    pub exit_code: Option<i32>,
    /// The beginning of its standard output.
    pub stdout: Blob,
    /// The beginning of its standard error.
    pub stderr: Blob,
    /// Whether `stdout` is incomplete.
    pub stdout_truncated: bool,
    /// Whether `stderr` is incomplete.
    pub stderr_truncated: bool,
    /// In nanoseconds.
    pub wall_time: Option<i64>,
    /// In nanoseconds.
    pub cpu_time: Option<i64>,
    /// In bytes.
    pub peak_memory: Option<u64>,
    /// Why it has failed.
    pub error: String,
}

impl JobResult {
    /// The result of a job that has failed.
    pub fn failed(error: impl Into<String>) -> Self {
        Self { error: error.into(), ..Self::default() }
    }
}

/// A command about a job. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobCommand {
    /// Create a job and its sandbox.
    Submit {
        /// Its sandbox. The decider chooses the name, the mode, the expiry and the failure policy.
        sandbox: Box<CreateSandbox>,
        /// What it runs.
        input: Arc<JobInput>,
        /// How long its result is kept, in nanoseconds.
        retention: i64,
    },
    /// Record a job's result, and terminate its sandbox. Only the first result counts.
    Finish {
        /// The job.
        id: SandboxId,
        /// What its agent has reported.
        result: JobResult,
    },
    /// Delete a job, and terminate its sandbox.
    Delete {
        /// The job's namespace.
        namespace: Label,
        /// The job.
        id: SandboxId,
    },
}

impl JobCommand {
    /// The namespace of a caller's command. None: the command is the leader's.
    pub(crate) fn namespace(&self) -> Option<&Label> {
        match self {
            Self::Submit { sandbox, .. } => Some(&sandbox.spec.name.namespace),
            Self::Delete { namespace, .. } => Some(namespace),
            Self::Finish { .. } => None,
        }
    }
}

/// An event about a job. Its subject is the job's sandbox, which may be gone. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobEvent {
    /// It was created. See [`JobCommand::Submit`].
    Submitted {
        /// What it runs.
        input: Arc<JobInput>,
        /// How long its result is kept, in nanoseconds.
        retention: i64,
    },
    /// It has a result. Its input is dropped, and its sandbox expires.
    Finished(Arc<JobResult>),
    /// It is out of the state.
    Deleted,
}

/// Checks what a job runs, and how long its result is kept.
///
/// # Errors
/// Every violation.
pub fn check_job(input: &JobInput, retention: i64) -> Result<(), Vec<Violation>> {
    let program = check_program(&input.command, &BTreeMap::new(), "").err().into_iter().flatten();
    let mut violations: Vec<_> =
        program.map(|found| Violation::new("task.command", found.description)).collect();
    let mut require = |holds: bool, field: &str, rule: fmt::Arguments<'_>| {
        violations.extend((!holds).then(|| Violation::new(field, rule.to_string())));
    };
    let is_text = |text: &str| text.len() <= MAX_TEXT_BYTES && !text.contains('\0');
    let has_program = input.command.first().is_some_and(|program| !program.is_empty());
    require(has_program, "task.command", format_args!("must name a program"));
    let bytes = input.bytes();
    require(
        bytes <= MAX_JOB_INPUT_BYTES,
        "task",
        format_args!(
            "the command, stdin and files have {bytes} bytes, and the limit is {MAX_JOB_INPUT_BYTES}"
        ),
    );
    require(
        input.files.len() <= MAX_JOB_FILES,
        "task.files",
        format_args!("must have at most {MAX_JOB_FILES} files"),
    );
    require(
        input.files.iter().all(|file| !file.path.is_empty() && is_text(&file.path)),
        "task.files",
        format_args!("a path must have 1 to {MAX_TEXT_BYTES} bytes, and no NUL"),
    );
    require(
        is_text(&input.user),
        "task.user",
        format_args!("must have at most {MAX_TEXT_BYTES} bytes, and no NUL"),
    );
    require(
        (MIN_TIME_LIMIT..=MAX_TIME_LIMIT).contains(&input.time_limit),
        "task.time_limit",
        format_args!("must be from 1 millisecond to 1 hour"),
    );
    require(
        input.output_limit <= MAX_JOB_OUTPUT_BYTES,
        "task.output_limit",
        format_args!("must be at most {MAX_JOB_OUTPUT_BYTES} bytes"),
    );
    require(
        (MIN_RETENTION..=MAX_RETENTION).contains(&retention),
        "retention",
        format_args!("must be from 1 second to 24 hours"),
    );
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

/// Bytes that are encoded as one string. serde would visit each byte of a `Vec<u8>`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Blob(pub Vec<u8>);

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_bytes(Self::default())
    }
}

impl Visitor<'_> for Blob {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Self, E> {
        Ok(Self(bytes.to_vec()))
    }
}
