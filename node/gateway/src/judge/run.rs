//! The JSON of one run: of a job's command, of its compiler, or of a case.

use std::collections::BTreeMap;
use std::fmt;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{Bytes, v1};
use serde::{Serialize, Serializer};

use crate::request::extract::Seconds;

/// The output and the measurements of a command.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct JobRun {
    /// The command's exit code, or 128 plus the number of the signal that killed it.
    exit_code: Option<i32>,
    /// The number of the signal that killed the command.
    signal: Option<i32>,
    /// Bytes that are not UTF-8 are replaced by U+FFFD.
    #[cfg_attr(test, schema(value_type = String))]
    stdout: Encoded,
    #[cfg_attr(test, schema(value_type = String))]
    stderr: Encoded,
    /// The exact bytes of `stdout`. Present only if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    stdout_base64: Option<Encoded>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    stderr_base64: Option<Encoded>,
    /// The command wrote more than `stdout` has.
    stdout_truncated: bool,
    stderr_truncated: bool,
    wall_time: Option<Seconds>,
    /// User time plus system time. Null if the agent cannot measure it.
    cpu_time: Option<Seconds>,
    /// Null if the agent cannot measure it.
    peak_memory_bytes: Option<u64>,
    /// The files of `collect` that exist, by their paths.
    files: BTreeMap<String, CollectedFile>,
}

/// It has `text` if its content is UTF-8, and otherwise `base64`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct CollectedFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    text: Option<Encoded>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    base64: Option<Encoded>,
    truncated: bool,
}

impl From<v1::CaseResult> for JobRun {
    fn from(run: v1::CaseResult) -> Self {
        let file = |v1::CollectedFile { path, content, truncated }| {
            let base64 = Encoded::if_binary(&content);
            let text = base64.is_none().then_some(Encoded::Text(content));
            (path, CollectedFile { text, base64, truncated })
        };
        Self {
            exit_code: run.exit_code,
            signal: run.signal,
            stdout_base64: Encoded::if_binary(&run.stdout),
            stderr_base64: Encoded::if_binary(&run.stderr),
            stdout: Encoded::Text(run.stdout),
            stderr: Encoded::Text(run.stderr),
            stdout_truncated: run.stdout_truncated,
            stderr_truncated: run.stderr_truncated,
            wall_time: Seconds::from_wire(run.wall_time),
            cpu_time: Seconds::from_wire(run.cpu_time),
            peak_memory_bytes: run.peak_memory_bytes,
            files: run.files.into_iter().map(file).collect(),
        }
    }
}

/// Bytes that become a JSON string without an intermediate copy.
enum Encoded {
    Text(Bytes),
    Base64(Bytes),
}

impl Encoded {
    fn if_binary(bytes: &Bytes) -> Option<Self> {
        str::from_utf8(bytes).is_err().then(|| Self::Base64(bytes.clone()))
    }
}

impl fmt::Display for Encoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Base64(bytes) => Base64Display::new(bytes, &STANDARD).fmt(f),
            Self::Text(bytes) => bytes.utf8_chunks().try_for_each(|chunk| {
                f.write_str(chunk.valid())?;
                f.write_str(if chunk.invalid().is_empty() { "" } else { "\u{fffd}" })
            }),
        }
    }
}

impl Serialize for Encoded {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
