//! `sandkeeper judge`.

mod args;
mod data;
mod layout;
mod request;
mod text;
mod view;

use std::cell::RefCell;
use std::time::Duration;

use anyhow::anyhow;
pub use args::JudgeArgs;
use sandkeeper_client::v1::{self, JobStatus};
use sandkeeper_client::{Client, Code};
use tokio::time::{Instant, sleep, timeout};

use super::blocking::blocking;
use super::image::upload::upload;
use crate::context::Context;
use crate::error::CliError;
use crate::interrupt::Interrupt;
use crate::output::{note, warning, with_progress, with_steps};

/// The longest wait in one call. The progress message is this old at most.
const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// The wait for a result fails if the cluster is unavailable for this long.
const MAX_OUTAGE: Duration = Duration::from_mins(1);
/// The pause after a failed call.
const RETRY_AFTER: Duration = Duration::from_millis(250);

pub async fn run(args: Box<JudgeArgs>, context: &Context) -> Result<(), CliError> {
    let (client, namespace, sandbox) = (&context.client, context.namespace(), request::sandbox(&args));
    let is_builtin = sandbox.template == "judge" && sandbox.template_namespace.is_empty();
    let reading = blocking(move || {
        let task = request::task(&args)?;
        let tests = layout::find(&args.tests, task.checker.is_none() && task.interactor.is_none())?;
        let (cases, blobs) = data::load(&args.tests, &tests, !args.binary)?;
        let names: Vec<_> = tests.iter().map(|test| test.input.display().to_string()).collect();
        Ok((v1::JobTask { cases, ..task }, names, blobs))
    });
    let (task, names, blobs) = with_progress("reading the tests", reading).await?;
    Box::pin(upload(client, &namespace, "uploading the tests", blobs)).await?;
    let mut request =
        v1::SubmitJobRequest { namespace, sandbox: Some(sandbox), task: Some(task), ..Default::default() };
    with_progress("uploading the sources", client.pack_job(&mut request)).await?;

    // A signal during the submission takes effect after it, when the job's id is known.
    let interrupt = Interrupt::listen()?;
    let job = match Box::pin(client.submit_job(request)).await {
        Err(error) if is_builtin && error.reason() == Some("TEMPLATE_NOT_FOUND") => {
            return Err(anyhow!(
                "{error}\nBuild it with `sandkeeper template install judge`, or name a shared one with \
                 --template NAMESPACE/judge."
            )
            .into());
        }
        submitted => submitted?.job.unwrap_or_default(),
    };
    let mut job = Box::pin(finish_or_delete(job, interrupt, context)).await?;
    if let Err(error) = Box::pin(client.load_full_result(&mut job)).await {
        warning(&format!("the outputs are incomplete: {error}"));
    }
    view::report(&job, &names, context.output)
}

/// Waits for a job, which its own limits bound. Deletes it if the wait ends early.
async fn finish_or_delete(
    job: v1::Job,
    mut interrupt: Interrupt,
    context: &Context,
) -> Result<v1::Job, CliError> {
    let (job_id, namespace) = (job.job_id.clone(), job.namespace.clone());
    let (client, step) = (context.client.with_deadline(CALL_DEADLINE), RefCell::default());
    let waiting = async {
        tokio::select! {
            waited = timeout(context.chosen_deadline().unwrap_or(Duration::MAX), wait(&client, job, &step)) => {
                waited.map_err(|_| anyhow!("the job did not finish within --deadline; raise it to wait longer"))?
            }
            signal = interrupt.received() => Err(CliError::Exit(128 + signal)),
        }
    };
    let finished = with_steps(|| (step.borrow().clone(), (0, 0)), Box::pin(waiting)).await;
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
            Ok(found) => (job, last_response) = (found.job.unwrap_or_default(), Instant::now()),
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
