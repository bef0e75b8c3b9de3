//! Jobs: their input, results and events.

use std::fmt;
use std::sync::Arc;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::encoding::tags;
use crate::image_name::BlobDigest;
use crate::values::ids::{Digest, Timestamp};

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
    /// Set if the job needs more than the other fields can express. `stdin` and `files` are then empty.
    #[serde(with = "tags::JobOptions")]
    pub options: Option<Box<JobOptions>>,
    /// Stays with the job when it finishes.
    #[serde(with = "tags::JobNote")]
    pub note: Option<Arc<JobNote>>,
    /// Where its result is sent.
    #[serde(with = "tags::JobCallback")]
    pub callback: Option<Arc<JobCallback>>,
    /// In nanoseconds.
    pub time_limit: i64,
    /// How many bytes of each output stream are kept.
    pub output_limit: u32,
}

/// An encoded protobuf message that no decision depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Payload {
    /// The message.
    pub encoded: Blob,
    /// The blobs that it refers to, in order. They are not collected while it exists.
    pub blobs: Vec<BlobDigest>,
}

impl Payload {
    /// A message that refers to these blobs.
    pub fn new(encoded: Vec<u8>, mut blobs: Vec<BlobDigest>) -> Self {
        blobs.sort_unstable();
        blobs.dedup();
        Self { encoded: Blob(encoded), blobs }
    }

    fn bytes(&self) -> usize {
        self.encoded.0.len()
    }
}

/// A job's cases, further limits and blobs, and what the decider must know about them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobOptions {
    /// The task, without its command.
    pub task: Payload,
    /// Set if it needs [`crate::Capabilities::JOB_SCORES`].
    #[serde(with = "tags::JobScores")]
    pub scores: Option<()>,
    /// The time limits of all its runs together, in nanoseconds.
    pub total_time: i64,
    /// The most [bytes](JobResult::bytes) of its result.
    pub result_bytes: u32,
    /// Set if it has a compiler or cases.
    pub memory: Option<RunMemory>,
}

/// The memory limits of a job's runs, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunMemory {
    /// The limit of the command. The decider fills this in.
    pub command: u64,
    /// The highest limit of its compilers.
    pub compiler: u64,
    /// The higher limit of its checker and its interactor.
    pub jury: u64,
}

/// What a job with [`JobOptions`] needs of an agent. Variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobNeeds {
    /// See [`crate::Capabilities::JOB_LIMITS`].
    Limits,
    /// See [`crate::Capabilities::JOB_CASES`].
    Cases,
    /// Cases, and [`crate::Capabilities::JOB_SCORES`].
    Scores,
}

impl JobNeeds {
    /// Whether the job runs a program on test cases.
    pub fn has_cases(self) -> bool {
        self != Self::Limits
    }
}

/// What a caller stores with a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobNote {
    /// Selects the job in lists.
    pub tag: String,
    /// The caller's own data.
    pub attachment: Payload,
}

impl JobNote {
    pub(crate) fn bytes(&self) -> usize {
        self.tag.len() + self.attachment.bytes()
    }
}

/// A request to send a job's result to a URL. Gateways deliver it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobCallback {
    /// It may hold a secret, so only gateways and admins read it.
    pub url: String,
    /// The hash of the token that submitted the job, with which the callback ends. The decider fills this in.
    pub token: Option<Digest>,
    /// Who delivers it, and until when nobody else may.
    pub claim: Option<(u64, Timestamp)>,
}

impl JobCallback {
    /// An unclaimed callback.
    pub fn new(url: String) -> Self {
        Self { url, ..Self::default() }
    }

    /// Whose claim is in force at `now`.
    pub fn holder(&self, now: Timestamp) -> Option<u64> {
        self.claim.filter(|(_, until)| now < *until).map(|(holder, _)| holder)
    }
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
    /// What counts towards [`crate::MAX_JOB_INPUT_BYTES`].
    pub fn bytes(&self) -> usize {
        let files = self.files.iter().map(|file| file.path.len() + file.content.0.len());
        self.command.iter().map(String::len).chain(files).sum::<usize>()
            + self.stdin.0.len()
            + self.user.len()
            + self.options.as_ref().map_or(0, |options| options.task.bytes())
            + self.note.as_ref().map_or(0, |note| note.bytes())
    }

    /// The most [bytes](JobResult::bytes) of its result.
    pub(crate) fn result_bytes(&self) -> usize {
        self.options.as_ref().map_or(2 * self.output_limit as usize, |options| options.result_bytes as usize)
    }

    /// The blobs that its agent reads, in order.
    pub(crate) fn blobs(&self) -> &[BlobDigest] {
        self.options.as_ref().map_or(&[], |options| &options.task.blobs)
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
    /// The command wrote too much. Only for a job with [`JobOptions`].
    OutputLimit,
    /// The compiler failed.
    CompileError,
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
    /// The fields of the agent's report that this type lacks, such as the signal and the cases.
    #[serde(with = "tags::JobDetails")]
    pub details: Option<Payload>,
    /// Why it has failed.
    pub error: String,
}

impl JobResult {
    /// The size of its outputs and details.
    pub fn bytes(&self) -> usize {
        self.stdout.0.len() + self.stderr.0.len() + self.details.as_ref().map_or(0, Payload::bytes)
    }

    /// The result of a job that has failed.
    pub fn failed(error: impl Into<String>) -> Self {
        Self { error: error.into(), ..Self::default() }
    }
}

/// An event about a job. Its subject is the job's sandbox, which may be gone. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobEvent {
    /// It was created. See [`crate::JobCommand::Submit`].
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
    /// A gateway has claimed its callback.
    CallbackClaimed {
        /// See [`crate::JobCommand::ClaimCallback`].
        holder: u64,
        /// When the claim ends.
        until: Timestamp,
    },
    /// Its callback was delivered or given up.
    CallbackFinished,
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
