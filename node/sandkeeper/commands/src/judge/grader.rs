//! Grades finished jobs, and runs a package's own grader in a sandbox for that.

use std::collections::BTreeSet;
use std::time::Duration;

use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1::{self, CaseStatus, JobStatus};
use sandkeeper_problems::grading::{Answers, Grade, GraderFailure, Stop};
use sandkeeper_problems::problem::MAX_TESTS;

use super::plan::Plan;
use super::{jobs, view};

/// All cases of a job have one command, so the first line of each input has the grader's arguments.
const WITH_ARGUMENTS: [&str; 4] = ["sh", "-c", r#"set -f; read -r flags; exec "$@" $flags"#, "sh"];
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// Gives each job the verdict and the scores of the package's rules. A job that cannot be graded has failed.
pub async fn grade(context: &Context, plan: &Plan, jobs: Vec<&mut v1::Job>) -> Result<(), CliError> {
    let Some(grading) = &plan.grading else { return Ok(()) };
    let mut pending = jobs;
    let mut answers = Answers::new();
    // Each round settles at least one more group of each job.
    while !pending.is_empty() {
        let mut questions = BTreeSet::new();
        // This grades each job in place, and keeps those that still need an answer.
        pending.retain_mut(|job| {
            let status = job.status();
            let Some(result) = &mut job.result else { return false };
            if status == JobStatus::Exited {
                match grading.apply(result, &answers) {
                    Ok(()) => return false,
                    Err(Stop::Questions(more)) => {
                        questions.extend(more);
                        return true;
                    }
                    Err(Stop::Error(error)) => {
                        result.set_status(JobStatus::Failed);
                        result.error.clone_from(&error);
                        job.reason = error;
                        job.status = JobStatus::Failed.into();
                    }
                }
            }
            // The agent's sums are not the package's scores.
            result.groups.clear();
            if let Some(summary) = &mut result.summary {
                summary.score = summary.score.filter(|_| status == JobStatus::CompileError).map(|_| 0.0);
                summary.max_score = grading.max_score().filter(|_| summary.score.is_some());
            }
            false
        });
        for batch in Vec::from_iter(questions).chunks(MAX_TESTS) {
            let given = Box::pin(ask(context, plan, batch)).await?;
            answers.extend(batch.iter().cloned().zip(given));
        }
    }
    Ok(())
}

/// Runs the grader once for each question.
async fn ask(
    context: &Context,
    plan: &Plan,
    questions: &[String],
) -> Result<Vec<Result<Grade, GraderFailure>>, CliError> {
    let grader = plan.grader.clone().unwrap_or_default();
    let case = |question: &String| v1::JobCase {
        stdin: Some(v1::JobData { content: question.clone().into(), blob: None }),
        ..Default::default()
    };
    let task = v1::JobTask {
        command: WITH_ARGUMENTS.into_iter().map(str::to_owned).chain(grader.command).collect(),
        files: grader.files,
        compile: grader.compile.map(Box::new),
        cases: questions.iter().map(case).collect(),
        time_limit: TIME_LIMIT.try_into().ok(),
        ..Default::default()
    };
    let job = jobs::run_tool(context, plan, task, grader.memory_limit).await?;
    let result = job.result.clone().unwrap_or_default();
    let answer = |index| match (job.status(), result.cases.get(index), &result.compile) {
        (JobStatus::Exited, Some(run), _) => read_answer(run),
        (JobStatus::CompileError, _, Some(run)) => {
            Err(format!("the grader does not compile: {}", quote(&run.stderr)))
        }
        _ => Err(format!("the grader cannot run: {}", job.reason)),
    };
    Ok((0..questions.len()).map(|index| answer(index).map_err(GraderFailure)).collect())
}

fn read_answer(run: &v1::CaseResult) -> Result<Grade, String> {
    if run.status() != CaseStatus::Accepted {
        return Err(format!("the grader has failed: {}: {}", view::detail(run), quote(&run.stderr)));
    }
    Grade::parse(&String::from_utf8_lossy(&run.stdout)).filter(|_| !run.stdout_truncated).ok_or_else(|| {
        format!("the grader must print a verdict and a score, but printed {}", quote(&run.stdout))
    })
}

fn quote(output: &[u8]) -> String {
    format!("{:?}", format!("{:.1024}", String::from_utf8_lossy(output).trim()))
}
