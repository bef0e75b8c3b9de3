//! Prints the verdicts of several solutions beside the expected ones.

use std::collections::BTreeSet;
use std::time::Duration;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::json::Shown;
use sandkeeper_cli_base::output::{self, Output, note};
use sandkeeper_client::v1::{self, CaseStatus, JobStatus};
use serde::Serialize;

use super::plan::{Entry, ProgramError};
use super::view;

#[derive(Serialize)]
struct Report<'a> {
    /// In seconds.
    cpu_time_limit: f64,
    tests: &'a [String],
    solutions: Vec<Line<'a>>,
}

#[derive(Serialize)]
struct Line<'a> {
    name: &'a str,
    verdict: String,
    expected: &'a str,
    /// `None`: it was skipped, or nothing is expected.
    as_expected: Option<bool>,
    detail: String,
    job: Option<Shown>,
}

/// Fails if a solution has not got what is expected. One without a job was skipped.
pub fn report(
    judged: &[(&Entry, Option<v1::Job>)],
    tests: &[String],
    limit: Duration,
    output: Output,
) -> Result<(), CliError> {
    let mut solutions = Vec::new();
    let mut rows = Vec::new();
    let mut errors = BTreeSet::new();
    for (entry, job) in judged {
        let result = job.as_ref().and_then(|job| job.result.clone()).unwrap_or_default();
        errors.extend(job.iter().filter(|job| job.status() == JobStatus::Failed).map(|job| &job.reason));
        let line = Line {
            name: &entry.name,
            verdict: job.as_ref().map_or_else(|| "skipped".to_owned(), view::verdict),
            expected: &entry.expected.label,
            as_expected: job.as_ref().and_then(|_| entry.expected.is_met(&result, tests)),
            detail: match &entry.program {
                Ok(_) => detail(&result, tests),
                Err(ProgramError(why)) => why.clone(),
            },
            job: job.as_ref().filter(|_| !output.is_table()).map(Shown::new).transpose()?,
        };
        rows.push(vec![
            line.name.to_owned(),
            line.verdict.clone(),
            line.expected.to_owned(),
            line.as_expected.map_or("", |is_met| if is_met { "yes" } else { "NO" }).to_owned(),
            view::score(result.summary),
            view::seconds(result.cpu_time),
            format!("{:.80}", line.detail),
        ]);
        solutions.push(line);
    }
    let count = |value| solutions.iter().filter(|line| line.as_expected == value).count();
    let [met, unmet, others] = [Some(true), Some(false), None].map(count);
    let printed = if output.is_table() {
        let table =
            view::table(&["SOLUTION", "VERDICT", "EXPECTED", "MATCH", "SCORE", "CPU", "DETAIL"], rows);
        let others =
            if others == 0 { String::new() } else { format!("; {others} skipped or without an expectation") };
        output::text(&format!("{}\n\n{met} of {} as expected{others}", table.trim_end(), met + unmet))
    } else {
        output.value(&Report { cpu_time_limit: limit.as_secs_f64(), tests, solutions })
    };
    for error in errors {
        note(format!("error: {error}"));
    }
    view::exit(printed, unmet == 0)
}

/// The compiler's first error, or the first test that is not accepted.
fn detail(result: &v1::JobResult, tests: &[String]) -> String {
    if let Some(compile) = result.compile.as_ref().filter(|_| result.status() == JobStatus::CompileError) {
        let messages = String::from_utf8_lossy(&compile.stderr);
        let error = messages.lines().find(|line| line.to_lowercase().contains("error:"));
        return error.map_or_else(|| view::detail(compile), str::to_owned);
    }
    let mut cases = tests.iter().zip(&result.cases);
    let first = cases.find(|(_, case)| !matches!(case.status(), CaseStatus::Accepted | CaseStatus::Skipped));
    first.map_or_default(|(name, case)| format!("{name}: {}", view::detail(case)))
}
