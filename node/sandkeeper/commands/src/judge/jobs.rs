//! Submits jobs, and waits for their results.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::{StreamExt as _, stream};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{ByteCount, Step, note, warning, with_steps};
use sandkeeper_client::v1::{self, JobStatus};
use sandkeeper_client::{Client, Code, Reason};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::plan::{self, Entry, Plan};

/// How many jobs are submitted at once.
const PARALLEL_JOBS: usize = 8;
/// The longest wait in one call. The progress message is this old at most.
const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// The wait for a result fails if the cluster is unavailable for this long.
const MAX_OUTAGE: Duration = Duration::from_mins(1);
/// The pause after a failed call.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Judges these entries of the plan, and returns each index with its finished job. After a signal or an error, it deletes
/// the unfinished jobs.
pub async fn judge(
    context: &Context,
    plan: &Plan,
    indexes: &[usize],
    cpu_time: Duration,
) -> Result<Vec<(usize, v1::Job)>, CliError> {
    let cpu_time_limit = Some(cpu_time.try_into().context("invalid --cpu-time-limit")?);
    let programs: Vec<_> = indexes
        .iter()
        .filter_map(|&index| Some((index, plan.entries[index].program.as_ref().ok()?)))
        .collect();
    let mut tasks = programs.into_iter().map(|(index, program)| (index, task(plan, program, cpu_time_limit)));
    run_all(context, &plan.sandbox, &mut tasks).await
}

/// Measures the solutions that must be fast enough on only some tests. The others could take `cpu_time` each.
pub async fn time_parts<'a>(
    context: &Context,
    plan: &'a Plan,
    cpu_time: Duration,
) -> Result<Vec<(&'a Entry, Duration)>, CliError> {
    let cpu_time_limit = Some(cpu_time.try_into().context("invalid time limit")?);
    let first_cases: HashMap<_, _> = plan.task.links().collect();
    let parts = plan.entries.iter().enumerate().filter_map(|(index, entry)| {
        let tests = entry.expected.timed_tests(&plan.tests);
        let tests: BTreeSet<_> = tests.iter().map(|test| *first_cases.get(test).unwrap_or(test)).collect();
        Some((index, entry.program.as_ref().ok()?, tests)).filter(|(.., tests)| !tests.is_empty())
    });
    let mut tasks = parts.collect::<Vec<_>>().into_iter().map(|(index, program, tests)| {
        let ungrouped = |test: usize| v1::JobCase { group: String::new(), ..plan.task.cases[test].clone() };
        let cases = tests.into_iter().map(ungrouped).collect();
        let whole = task(plan, program, cpu_time_limit);
        (index, v1::JobTask { cases, groups: Vec::new(), stop_on_failure: false, ..whole })
    });
    let mut times = Vec::new();
    for (index, job) in run_all(context, &plan.sandbox, &mut tasks).await? {
        let entry = &plan.entries[index];
        if job.status() == JobStatus::Failed {
            return Err(anyhow!("cannot measure {}: {}", entry.name, job.reason).into());
        }
        // A solution that breaks its rule is reported when it is judged.
        let cases = job.result.unwrap_or_default().cases;
        let finished = cases.iter().filter(|case| case.status() != v1::CaseStatus::TimeLimit);
        let slowest = finished.filter_map(|case| Duration::try_from(case.cpu_time?).ok()).max();
        times.extend(slowest.map(|time| (entry, time)));
    }
    Ok(times)
}

fn task(plan: &Plan, program: &v1::JobProgram, cpu_time_limit: Option<prost_types::Duration>) -> v1::JobTask {
    let v1::JobProgram { command, files, compile, .. } = program.clone();
    v1::JobTask { command, files, compile: compile.map(Box::new), cpu_time_limit, ..plan.task.clone() }
}

/// Runs one job that is not a solution, in the same image.
pub async fn run_tool(
    context: &Context,
    plan: &Plan,
    task: v1::JobTask,
    memory: u64,
) -> Result<v1::Job, CliError> {
    let sandbox =
        v1::CreateSandboxRequest { resources: Some(plan::resources(memory)), ..plan.sandbox.clone() };
    let mut jobs = Box::pin(run_all(context, &sandbox, &mut [(0, task)].into_iter())).await?;
    Ok(jobs.pop().unwrap_or_default().1)
}

async fn run_all(
    context: &Context,
    sandbox: &v1::CreateSandboxRequest,
    tasks: &mut dyn ExactSizeIterator<Item = (usize, v1::JobTask)>,
) -> Result<Vec<(usize, v1::Job)>, CliError> {
    let batch = &Batch { context, sandbox, stop: CancellationToken::new(), step: RefCell::default() };
    let mut interrupt = Interrupt::listen()?;
    let done = Cell::new(0);
    let total = tasks.len();
    let runs =
        stream::iter(tasks).map(|(index, task)| Box::pin(async move { (index, batch.run(task).await) }));
    let all = async {
        let mut runs = runs.buffer_unordered(PARALLEL_JOBS);
        let mut jobs = Vec::new();
        let mut failure = None;
        loop {
            let error = tokio::select! {
                signal = interrupt.received() => CliError::Exit(128 + signal),
                next = runs.next() => match next {
                    None => return failure.map_or(Ok(jobs), Err),
                    Some((_, Err(error))) => error,
                    Some((index, Ok(job))) => {
                        jobs.push((index, job));
                        done.set(jobs.len());
                        continue;
                    }
                },
            };
            // The loop continues, so that every run can delete its job.
            failure.get_or_insert(error);
            batch.stop.cancel();
        }
    };
    let count =
        || if total > 1 { format!(" ({} of {total} solutions done)", done.get()) } else { String::new() };
    with_steps(
        || Step { what: batch.step.borrow().clone() + &count(), bytes: ByteCount::default() },
        Box::pin(all),
    )
    .await
}

struct Batch<'a> {
    context: &'a Context,
    sandbox: &'a v1::CreateSandboxRequest,
    stop: CancellationToken,
    /// For the progress message.
    step: RefCell<String>,
}

impl Batch<'_> {
    async fn run(&self, task: v1::JobTask) -> Result<v1::Job, CliError> {
        let client = &self.context.client;
        let sandbox = self.sandbox.clone();
        let is_builtin = sandbox.template == "judge" && sandbox.template_namespace.is_empty();
        let namespace = self.context.namespace();
        let sandbox = Some(sandbox);
        let task = Some(task);
        let mut request = v1::SubmitJobRequest { namespace, sandbox, task, ..Default::default() };
        self.step.replace("uploading the sources".to_owned());
        self.stop
            .run_until_cancelled(Box::pin(client.pack_job(&mut request)))
            .await
            .ok_or(CliError::Shown)??;

        // A signal during the submission takes effect after it, when the job's id is known.
        let job = match Box::pin(client.submit_job(request)).await {
            Err(error) if is_builtin && error.is(Reason::TemplateNotFound) => {
                return Err(anyhow!(
                    "{error}\nBuild it with `sandkeeper template install judge`, or name a shared one with \
                 --template NAMESPACE/judge."
                )
                .into());
            }
            submitted => submitted?.job.unwrap_or_default(),
        };
        let mut job = Box::pin(self.finish_or_delete(job)).await?;
        if let Err(error) = Box::pin(client.load_full_result(&mut job)).await {
            warning(&format!("the outputs are incomplete: {error}"));
        }
        Ok(job)
    }

    /// Waits for a job, which its own limits bound. Deletes it if the wait ends early.
    async fn finish_or_delete(&self, job: v1::Job) -> Result<v1::Job, CliError> {
        let job_id = job.job_id.clone();
        let namespace = job.namespace.clone();
        let client = self.context.client.with_deadline(CALL_DEADLINE);
        let waiting =
            timeout(self.context.chosen_deadline().unwrap_or(Duration::MAX), wait(&client, job, &self.step));
        let finished = match self.stop.run_until_cancelled(Box::pin(waiting)).await {
            Some(Ok(finished)) => finished,
            Some(Err(_)) => {
                Err(anyhow!("the job did not finish within --deadline; raise it to wait longer").into())
            }
            None => Err(CliError::Shown),
        };
        if finished.is_err() {
            let delete = v1::DeleteJobRequest { namespace, job_id: job_id.clone(), ..Default::default() };
            match client.delete_job(delete).await {
                Ok(_) => note(format!("Deleted job {job_id}.")),
                Err(error) if error.code() == Some(Code::NotFound) => {}
                Err(error) => warning(&format!("cannot delete job {job_id}: {error}")),
            }
        }
        finished
    }
}

/// Returns the finished job. Until then, `step` describes its state.
async fn wait(client: &Client, mut job: v1::Job, step: &RefCell<String>) -> Result<v1::Job, CliError> {
    let mut last_response = Instant::now();
    loop {
        step.replace(match job.status() {
            JobStatus::Waiting => format!("waiting for an agent: {}", job.reason),
            JobStatus::Running => "judging".to_owned(),
            _ => return Ok(job),
        });
        match client.get_job(v1::GetJobRequest { job_id: job.job_id.clone(), wait: true, read: None }).await {
            Ok(found) => {
                job = found.job.unwrap_or_default();
                last_response = Instant::now();
            }
            Err(error) => match error.code() {
                Some(Code::NotFound) => return Err(anyhow!("job {} was deleted", job.job_id).into()),
                Some(Code::Unauthenticated | Code::PermissionDenied) => return Err(error.into()),
                _ if last_response.elapsed() > MAX_OUTAGE => {
                    note(format!("The cluster has been unavailable for {} s.", MAX_OUTAGE.as_secs()));
                    return Err(error.into());
                }
                _ => sleep(RETRY_AFTER).await,
            },
        }
    }
}
