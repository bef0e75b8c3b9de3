//! The parts of a job request that compile a program and judge its cases.

use std::collections::BTreeMap;

use sandkeeper_client::v1;
use serde::Deserialize;

use super::values::{self, ByteSize, JobCommand, JobData};
use crate::error::ApiError;
use crate::request::extract::Seconds;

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
    /// Defaults to its part of its group's points. Without either, it scores what the checker awards, or else 1.
    points: Option<f64>,
    /// The name of one of the job's `groups`.
    group: Option<String>,
    /// Further arguments of the checker and the interactor, or the flags of the comparison `icpc`.
    checker_args: Option<Vec<String>>,
}

impl JobCase {
    pub(super) fn into_wire(self, index: usize) -> Result<v1::JobCase, ApiError> {
        Ok(v1::JobCase {
            stdin: values::data(&format!("cases[{index}].stdin"), self.stdin)?,
            expected_output: values::data(&format!("cases[{index}].expected_output"), self.expected_output)?,
            points: self.points,
            group: self.group.unwrap_or_default(),
            checker_args: self.checker_args.unwrap_or_default(),
            test_id: 0,
        })
    }
}

/// Cases that are scored together. A case passes if it is accepted or partially accepted.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct CaseGroup {
    name: String,
    scoring: Option<GroupScoring>,
    /// The default points of each case with `min`, and of all cases together with `sum`.
    points: Option<f64>,
    /// Unless all cases of these groups pass, this group scores 0, and its later cases are skipped.
    depends_on: Option<Vec<String>>,
    /// Skips its cases after the first that does not pass.
    stop_on_failure: Option<bool>,
}

/// Defaults to `min`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum GroupScoring {
    Min,
    Sum,
}

impl From<CaseGroup> for v1::CaseGroup {
    fn from(group: CaseGroup) -> Self {
        let scoring = match group.scoring {
            None | Some(GroupScoring::Min) => v1::GroupScoring::Min,
            Some(GroupScoring::Sum) => v1::GroupScoring::Sum,
        };
        Self {
            name: group.name,
            scoring: scoring.into(),
            points: group.points,
            depends_on: group.depends_on.unwrap_or_default(),
            stop_on_failure: group.stop_on_failure.unwrap_or_default(),
        }
    }
}

/// `tokens`, the default, ignores the amount of white space. `lines` ignores it at the end of each line and of the text.
/// `icpc` is the default output validator of ICPC packages.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(super) enum Comparison {
    Tokens,
    Exact,
    Lines,
    Icpc,
}

impl From<Comparison> for v1::Comparison {
    fn from(comparison: Comparison) -> Self {
        match comparison {
            Comparison::Tokens => Self::Tokens,
            Comparison::Exact => Self::Exact,
            Comparison::Lines => Self::Lines,
            Comparison::Icpc => Self::Icpc,
        }
    }
}

/// Whose conventions a checker or an interactor follows. Defaults to `testlib`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum CheckerStyle {
    Testlib,
    Icpc,
    Cms,
}

/// A checker or an interactor. An agent compiles it once for each namespace, image and source.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct JobProgram {
    /// The three paths of its style are appended to an array. A script has them in `$1` to `$3`.
    command: JobCommand,
    /// The job's command does not see them.
    files: Option<BTreeMap<String, JobData>>,
    compile: Option<JobCompile>,
    /// Wall-clock time for one case. Defaults to 30 seconds. An interactor gets the job's `time_limit` in addition.
    time_limit: Option<Seconds>,
    /// Defaults to 256 MiB.
    memory_limit: Option<ByteSize>,
    style: Option<CheckerStyle>,
    /// It awards points out of this many, and they are scaled to those of the case.
    max_points: Option<f64>,
    /// For `icpc`: how often the command may run for one case, each time on the previous `nextpass.in`. Defaults to 1.
    max_passes: Option<u32>,
}

impl JobProgram {
    pub(super) fn into_wire(self, field: &str) -> Result<v1::JobProgram, ApiError> {
        let is_script = matches!(self.command, JobCommand::Shell(_));
        let mut command = self.command.into_words();
        if is_script && !command.is_empty() {
            // The shell takes the first argument after a script as `$0`.
            command.push(field.to_owned());
        }
        let style = self.style.map(|style| match style {
            CheckerStyle::Testlib => v1::CheckerStyle::Testlib,
            CheckerStyle::Icpc => v1::CheckerStyle::Icpc,
            CheckerStyle::Cms => v1::CheckerStyle::Cms,
        });
        Ok(v1::JobProgram {
            style: style.unwrap_or_default().into(),
            max_points: self.max_points,
            max_passes: self.max_passes.unwrap_or_default(),
            writes_score: None,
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
