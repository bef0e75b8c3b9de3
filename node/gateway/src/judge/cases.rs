//! The parts of a job request that compile a program and judge its cases.

use std::collections::BTreeMap;

use sandkeeper_client::v1;
use serde::Deserialize;

use super::values::{self, ByteSize, JobCommand, JobData};
use crate::error::ApiError;
use crate::extract::Seconds;

/// Runs once, before the command, which sees the files that it leaves.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct JobCompile {
    command: JobCommand,
    /// Wall-clock time. Defaults to 60 seconds.
    time_limit: Option<Seconds>,
    /// Defaults to 512 MiB.
    memory_limit: Option<ByteSize>,
}

impl JobCompile {
    pub(super) fn into_wire(self, field: &str) -> Result<v1::JobCompile, ApiError> {
        Ok(v1::JobCompile {
            command: self.command.into_words(),
            time_limit: self.time_limit.map(Into::into),
            memory_limit: values::memory(&format!("{field}.memory_limit"), self.memory_limit)?,
        })
    }
}

/// One run of the command.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct JobCase {
    /// The command's standard input, or the interactor's input file.
    stdin: Option<JobData>,
    /// Without this and without a checker, any output is accepted.
    expected_output: Option<JobData>,
}

impl JobCase {
    pub(super) fn into_wire(self, index: usize) -> Result<v1::JobCase, ApiError> {
        Ok(v1::JobCase {
            stdin: values::data(&format!("cases[{index}].stdin"), self.stdin)?,
            expected_output: values::data(&format!("cases[{index}].expected_output"), self.expected_output)?,
        })
    }
}

/// `tokens`, the default, ignores the amount of white space. `lines` ignores it at the end of each line and of the text.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(super) enum Comparison {
    Tokens,
    Exact,
    Lines,
}

impl From<Comparison> for v1::Comparison {
    fn from(comparison: Comparison) -> Self {
        match comparison {
            Comparison::Tokens => Self::Tokens,
            Comparison::Exact => Self::Exact,
            Comparison::Lines => Self::Lines,
        }
    }
}

/// A checker or an interactor, as in testlib. Exit code 0 accepts. 1, 2, 4, 7 and 8 mean a wrong answer. Anything else fails
/// the job.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct JobProgram {
    /// The paths of the input, the output and the answer are appended to an array. A script has them in `$1` to `$3`.
    command: JobCommand,
    /// The job's command does not see them.
    files: Option<BTreeMap<String, JobData>>,
    compile: Option<JobCompile>,
    /// Wall-clock time for one case. Defaults to 30 seconds. An interactor gets the job's `time_limit` in addition.
    time_limit: Option<Seconds>,
    /// Defaults to 256 MiB.
    memory_limit: Option<ByteSize>,
}

impl JobProgram {
    pub(super) fn into_wire(self, field: &str) -> Result<v1::JobProgram, ApiError> {
        let is_script = matches!(self.command, JobCommand::Shell(_));
        let mut command = self.command.into_words();
        if is_script && !command.is_empty() {
            // The shell takes the first argument after a script as `$0`.
            command.push(field.to_owned());
        }
        Ok(v1::JobProgram {
            command,
            files: values::files(&format!("{field}.files"), self.files)?,
            compile: self
                .compile
                .map(|compile| compile.into_wire(&format!("{field}.compile")))
                .transpose()?,
            time_limit: self.time_limit.map(Into::into),
            memory_limit: values::memory(&format!("{field}.memory_limit"), self.memory_limit)?,
        })
    }
}
