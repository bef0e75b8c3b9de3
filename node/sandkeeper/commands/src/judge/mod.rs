//! `sandkeeper judge`.
//!
//! A package or a [`directory`] of tests becomes a problem (`sandkeeper-problems`), and that becomes a [`plan`] with one
//! job for each solution. The agents compare and score, except that a legacy package has its own grading.

mod args;
mod data;
mod directory;
mod grader;
mod jobs;
mod language;
mod overview;
mod plan;
mod pypy;
mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
pub use args::JudgeArgs;
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{note, with_progress};
use sandkeeper_client::{v1, versions};
use sandkeeper_problems::problem::DerivedTime;

use self::plan::{Entry, Plan, TimeLimit};
use super::image::upload::upload;

/// The CPU time of the solutions from which a limit is derived.
const MEASURING_TIME: Duration = Duration::from_mins(1);

/// Finished jobs, by the index of their entry.
type Jobs = BTreeMap<usize, v1::Job>;

pub async fn run(args: Box<JudgeArgs>, context: &Context) -> Result<(), CliError> {
    let shows_tests = args.solutions.len() == 1 && (args.problem.is_none() || context.output.is_table());
    let mut plan = with_progress("reading the tests", blocking_or_fail(move || plan::load(&args))).await?;
    let blobs = std::mem::take(&mut plan.blobs);
    Box::pin(upload(&context.client, &context.namespace(), "uploading the tests", blobs)).await?;
    // Leave out the optional fields that an older cluster does not support.
    if plan.task.package_field().is_some() && !context.client.has_version(versions::LINKED_TESTS).await? {
        plan.task.cases.iter_mut().for_each(|case| case.test_id = 0);
        plan.task
            .checker
            .iter_mut()
            .chain(&mut plan.task.interactor)
            .for_each(|jury| jury.writes_score = None);
    }
    if plan.task.unlimited_stderr {
        plan.task.unlimited_stderr = context.client.has_version(versions::PACKAGE_RULES).await?;
    }
    Box::pin(pypy::choose(context, &mut plan)).await?;
    let (limit, mut jobs) = match plan.time {
        TimeLimit::Fixed(limit) => (limit, Jobs::new()),
        TimeLimit::Derived(rule) => Box::pin(derive_limit(context, &plan, rule)).await?,
    };
    let shown = || (0..plan.entries.len()).filter(|index| plan.entries[*index].is_shown);
    let pending: Vec<_> = shown().filter(|index| !jobs.contains_key(index)).collect();
    jobs.extend(Box::pin(judge(context, &plan, &pending, limit)).await?);
    let judged: Vec<_> = shown().map(|index| (&plan.entries[index], jobs.remove(&index))).collect();
    match &judged[..] {
        [(_, Some(job))] if shows_tests => view::report(job, &plan.tests, context.output),
        _ => overview::report(&judged, &plan.tests, limit, context.output),
    }
}

/// Runs and grades these entries of the plan.
async fn judge(
    context: &Context,
    plan: &Plan,
    indexes: &[usize],
    cpu_time: Duration,
) -> Result<Jobs, CliError> {
    let mut jobs = Jobs::from_iter(jobs::judge(context, plan, indexes, cpu_time).await?);
    Box::pin(grader::grade(context, plan, jobs.values_mut().collect())).await?;
    Ok(jobs)
}

/// Measures the package's correct solutions. Also returns their jobs.
async fn derive_limit(
    context: &Context,
    plan: &Plan,
    rule: DerivedTime,
) -> Result<(Duration, Jobs), CliError> {
    let correct: Vec<_> =
        (0..plan.entries.len()).filter(|index| plan.entries[*index].expected.bounds_time()).collect();
    let jobs = Box::pin(judge(context, plan, &correct, MEASURING_TIME)).await?;
    let times = jobs.iter().filter_map(|(index, job)| {
        let entry = &plan.entries[*index];
        let result = job.result.as_ref()?;
        let timed = plan.tests.iter().zip(&result.cases).filter(|(test, _)| !entry.expected.is_untimed(test));
        let time = timed.filter_map(|(_, case)| Duration::try_from(case.cpu_time?).ok()).max()?;
        entry.expected.is_measured(result, &plan.tests).then_some((entry, time))
    });
    let partial_times = Box::pin(jobs::time_parts(context, plan, MEASURING_TIME)).await?;
    // CPython's time would let slow solutions pass, so it counts only if there is no other.
    let slowest = times.chain(partial_times).max_by_key(|(entry, time)| (!entry.lacks_pypy, *time));
    let (Entry { name, .. }, slowest) = slowest.with_context(|| {
        if let Some((index, job)) = jobs.iter().find(|(_, job)| job.status() == v1::JobStatus::Failed) {
            return format!("cannot measure {}: {}", plan.entries[*index].name, job.reason);
        }
        if let Some((index, job)) = jobs.first_key_value() {
            note(format!("{}: {}", plan.entries[*index].name, view::verdict(job)));
        }
        "the package has no time limit, and no accepted solution from which to derive one; pass --cpu-time-limit".to_owned()
    })?;
    let limit = rule.limit_for(slowest);
    note(format!(
        "The time limit is {limit:?}, because {name} takes {slowest:.0?}. --cpu-time-limit sets another."
    ));
    Ok((limit, jobs))
}
