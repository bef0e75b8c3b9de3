//! Prints a finished job. [`output`] escapes the control characters in what programs have written.

use std::time::Duration;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::json::Shown;
use sandkeeper_cli_base::output::{self, Output, note};
use sandkeeper_client::v1::{self, CaseStatus, JobStatus};
use serde::Serialize;

#[derive(Serialize)]
struct Report<'a> {
    verdict: String,
    /// The input file of each case.
    tests: &'a [String],
    job: Shown,
}

/// Prints the verdicts, and fails unless the solution is accepted.
pub fn report(job: &v1::Job, tests: &[String], output: Output) -> Result<(), CliError> {
    let result = job.result.clone().unwrap_or_default();
    let verdict = verdict(job);
    let is_accepted = verdict == word(CaseStatus::Accepted);
    let printed = if output.is_table() {
        print_table(&result, tests, &verdict)
    } else {
        output.value(&Report { verdict, tests, job: Shown::new(job)? })
    };
    if job.status() == JobStatus::Failed {
        let reason = if result.error.is_empty() { &job.reason } else { &result.error };
        note(format!("error: job {} has failed: {reason}", job.job_id));
    }
    exit(printed, is_accepted)
}

pub fn exit(printed: Result<(), CliError>, is_success: bool) -> Result<(), CliError> {
    match printed {
        // A closed pipe would otherwise give the exit code 0.
        Ok(()) | Err(CliError::PipeClosed) if !is_success => Err(CliError::Shown),
        printed => printed,
    }
}

pub fn verdict(job: &v1::Job) -> String {
    match job.status() {
        JobStatus::Exited => {
            word(job.result.as_ref().and_then(|result| result.summary).unwrap_or_default().verdict())
        }
        other => other.as_str_name().trim_start_matches("JOB_STATUS_").to_lowercase(),
    }
}

/// Such as `30 of 100`. Empty for a problem without scores.
pub fn score(summary: Option<v1::CaseSummary>) -> String {
    let points = summary.into_iter().flat_map(|summary| [summary.score, summary.max_score]).flatten();
    points.map(decimal).collect::<Vec<_>>().join(" of ")
}

fn decimal(points: f64) -> String {
    format!("{points:.6}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Leaves the column SCORE out if it is empty.
pub fn table(header: &[&str], mut rows: Vec<Vec<String>>) -> String {
    let column = header.iter().position(|name| *name == "SCORE");
    let mut header = header.to_vec();
    if let Some(column) = column.filter(|column| rows.iter().all(|row| row[*column].is_empty())) {
        header.remove(column);
        for row in &mut rows {
            row.remove(column);
        }
    }
    output::table(&header, rows)
}

fn print_table(result: &v1::JobResult, tests: &[String], verdict: &str) -> Result<(), CliError> {
    if let Some(compile) = &result.compile {
        quote("Compiler output", &compile.stdout, compile.stdout_truncated);
        quote("Compiler messages", &compile.stderr, compile.stderr_truncated);
        if result.status() == JobStatus::CompileError {
            return output::text(&format!("{verdict}: {}", detail(compile)));
        }
    }
    let judged: Vec<_> =
        tests.iter().zip(&result.cases).filter(|(_, case)| case.status() != CaseStatus::Skipped).collect();
    if judged.is_empty() {
        return Ok(());
    }
    let rows = judged.iter().map(|&(name, case)| {
        let memory = case.peak_memory_bytes.map_or_default(human::bytes);
        vec![
            name.clone(),
            word(case.status()),
            seconds(case.cpu_time),
            seconds(case.wall_time),
            memory,
            case.score.map_or_default(decimal),
            detail(case),
        ]
    });
    output::text(&table(&["TEST", "VERDICT", "CPU", "WALL", "MEMORY", "SCORE", "DETAIL"], rows.collect()))?;
    if !result.groups.is_empty() {
        let rows = result.groups.iter().map(|group| {
            vec![group.name.clone(), word(group.summary.unwrap_or_default().verdict()), score(group.summary)]
        });
        output::text(&format!("\n{}", output::table(&["GROUP", "VERDICT", "SCORE"], rows)))?;
    }
    let failed: Vec<_> = judged.iter().filter(|(_, case)| case.status() != CaseStatus::Accepted).collect();
    if let Some((name, case)) = failed.first() {
        quote(&format!("\nStandard error of {name}"), &case.stderr, case.stderr_truncated);
    }
    let skipped = match tests.len() - judged.len() {
        0 => String::new(),
        count => format!(", {count} skipped"),
    };
    let score = Some(score(result.summary)).filter(|score| !score.is_empty());
    let score = score.map_or_default(|score| format!(", score {score}"));
    output::text(&format!(
        "\n{verdict}: {} of {} passed{skipped}{score}",
        judged.len() - failed.len(),
        tests.len()
    ))
}

/// Prints a program's output with a margin, so that it cannot pass for a verdict.
fn quote(heading: &str, bytes: &[u8], truncated: bool) {
    if !bytes.is_empty() {
        let text = String::from_utf8_lossy(bytes).trim_end().replace('\n', "\n  | ");
        note(format!("{heading}{}:\n  | {text}", if truncated { " (truncated)" } else { "" }));
    }
}

fn word(status: CaseStatus) -> String {
    status.as_str_name().trim_start_matches("CASE_STATUS_").to_lowercase()
}

pub fn seconds(time: Option<prost_types::Duration>) -> String {
    let time = time.and_then(|time| Duration::try_from(time).ok());
    time.map_or_default(|time| format!("{:.3}s", time.as_secs_f64()))
}

pub fn detail(case: &v1::CaseResult) -> String {
    match (case.message.trim(), case.signal.and_then(sandkeeper_cli_base::signal::name), case.exit_code) {
        ("", Some(signal), _) => format!("killed by {signal}"),
        ("", _, Some(code @ 1..)) => format!("exit code {code}"),
        (message, ..) => message.to_owned(),
    }
}
