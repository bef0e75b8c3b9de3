//! `sandkeeper judge`.
//!
//! A [`package`] or a [`directory`] of tests becomes a [`problem`], and that becomes a [`plan`] with one job for each
//! solution. The agents compare and score.

mod args;
mod data;
mod directory;
mod expectation;
mod jobs;
mod layout;
mod overview;
mod package;
mod plan;
mod problem;
mod source;
mod text;
mod tree;
mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
pub use args::JudgeArgs;
use sandkeeper_client::v1;

use self::plan::{Plan, TimeLimit};
use self::problem::DerivedTime;
use super::blocking::blocking;
use super::image::upload::upload;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{note, with_progress};

/// The CPU time of the solutions from which a limit is derived.
const MEASURING_TIME: Duration = Duration::from_mins(1);

/// Finished jobs, by the index of their entry.
type Jobs = BTreeMap<usize, v1::Job>;

pub async fn run(args: Box<JudgeArgs>, context: &Context) -> Result<(), CliError> {
    let shows_tests = args.solutions.len() == 1 && (args.problem.is_none() || context.output.is_table());
    let mut plan = with_progress("reading the tests", blocking(move || plan::load(&args))).await?;
    let blobs = std::mem::take(&mut plan.blobs);
    Box::pin(upload(&context.client, &context.namespace(), "uploading the tests", blobs)).await?;
    let (limit, mut jobs) = match plan.time {
        TimeLimit::Fixed(limit) => (limit, Jobs::new()),
        TimeLimit::Derived(rule) => Box::pin(derive_limit(context, &plan, rule)).await?,
    };
    let shown = || (0..plan.entries.len()).filter(|index| plan.entries[*index].is_shown);
    let pending: Vec<_> = shown().filter(|index| !jobs.contains_key(index)).collect();
    jobs.extend(Box::pin(jobs::judge(context, &plan, &pending, limit)).await?);
    let judged: Vec<_> = shown().map(|index| (&plan.entries[index], jobs.remove(&index))).collect();
    match &judged[..] {
        [(_, Some(job))] if shows_tests => view::report(job, &plan.tests, context.output),
        _ => overview::report(&judged, &plan.tests, limit, context.output),
    }
}

/// Measures the package's correct solutions. Also returns their jobs.
async fn derive_limit(
    context: &Context,
    plan: &Plan,
    rule: DerivedTime,
) -> Result<(Duration, Jobs), CliError> {
    let correct: Vec<_> =
        (0..plan.entries.len()).filter(|index| plan.entries[*index].expected.bounds_time()).collect();
    let jobs = Jobs::from_iter(jobs::judge(context, plan, &correct, MEASURING_TIME).await?);
    let times = jobs.iter().filter_map(|(index, job)| {
        let (entry, result) = (&plan.entries[*index], job.result.as_ref()?);
        let time = Duration::try_from(result.cpu_time?).ok()?;
        (entry.expected.is_met(result, &plan.tests) != Some(false)).then_some((time, &entry.name))
    });
    let (slowest, name) = times.max().with_context(|| {
        for (index, job) in jobs.iter().take(1) {
            note(format!("{}: {} {}", plan.entries[*index].name, view::verdict(job), job.reason));
        }
        "the package has no time limit, and no accepted solution from which to derive one; pass --cpu-time-limit"
    })?;
    let limit = rule.of(slowest);
    note(format!(
        "The time limit is {limit:?}, because {name} takes {slowest:.0?}. --cpu-time-limit sets another."
    ));
    Ok((limit, jobs))
}
