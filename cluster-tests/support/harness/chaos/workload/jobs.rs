//! A client that submits jobs, and waits for their results or cancels them.

use std::collections::VecDeque;
use std::time::Duration;

use rand::RngExt;
use sandkeeper_client::{Client, v1};
use tokio::time::sleep;

use super::REAL;
use super::caller::{Caller, done, revision};
use crate::chaos::record::{Action, JOBS, Outcome, Submission};

/// The longest run of a job, and the longest pause between steps.
const LONGEST_MILLIS: u64 = 2_000;
/// The pause between two waits for one job.
const PAUSE: Duration = Duration::from_millis(100);
/// How many finished jobs it keeps, so that their results meet further faults.
const KEPT: usize = 3;

/// Runs until told to stop, and until its last job has finished. A job that never finishes thus violates I8.
pub(super) async fn work(mut caller: Caller) {
    let mut finished = VecDeque::new();
    while !caller.is_over() {
        let asked = Submission {
            request_id: caller.request_id("c-"),
            millis: caller.rng.random_range(0..LONGEST_MILLIS),
            exit_code: caller.rng.random_range(0..100),
        };
        let submitted = Box::pin(submit(&mut caller, &asked)).await;
        let pause = caller.rng.random_range(0..LONGEST_MILLIS);
        caller.rest(Duration::from_millis(pause)).await;
        let Outcome::Job { job, .. } = submitted else { continue };
        if caller.rng.random_bool(0.2) {
            delete(&mut caller, job.job_id).await;
            continue;
        }
        wait(&mut caller, &asked, &job.job_id).await;
        finished.push_back((asked, job.job_id));
        if finished.len() > KEPT
            && let Some((asked, job_id)) = finished.pop_front()
        {
            // A retry must return the same job with the same result.
            Box::pin(submit(&mut caller, &asked)).await;
            delete(&mut caller, job_id).await;
        }
    }
}

fn outcome(header: Option<v1::ResponseHeader>, job: Option<v1::Job>) -> Outcome {
    Outcome::Job { job: Box::new(job.unwrap_or_default()), at: revision(header) }
}

async fn submit(caller: &mut Caller, asked: &Submission) -> Outcome {
    let seconds = |seconds| prost_types::Duration { seconds, nanos: 0 };
    let script = format!("sleep {}; exit {}", asked.millis as f64 / 1e3, asked.exit_code);
    let request = v1::SubmitJobRequest {
        request_id: asked.request_id.clone(),
        namespace: JOBS.to_owned(),
        sandbox: Some(v1::CreateSandboxRequest {
            pool_ref: REAL.to_owned(),
            capacity_timeout: Some(seconds(10)),
            ..Default::default()
        }),
        task: Some(v1::JobTask {
            command: vec!["sh".to_owned(), "-c".to_owned(), script],
            // This limit and the retention outlast every fault.
            time_limit: Some(seconds(3_600)),
            ..Default::default()
        }),
        retention: Some(seconds(24 * 3_600)),
        ..Default::default()
    };
    let call = |client: Client| {
        let request = request.clone();
        async move { Box::pin(client.submit_job(request)).await.map(|answer| outcome(answer.header, answer.job)) }
    };
    Box::pin(caller.until_known(Action::SubmitJob(asked.clone()), call)).await
}

async fn wait(caller: &mut Caller, asked: &Submission, job_id: &str) {
    let call = |client: Client| {
        let request = v1::GetJobRequest { job_id: job_id.to_owned(), wait: true, read: None };
        async move { client.get_job(request).await.map(|answer| outcome(answer.header, answer.job)) }
    };
    while let Outcome::Job { job, .. } = caller.until_known(Action::GetJob(asked.clone()), call).await
        && job.result.is_none()
    {
        sleep(PAUSE).await;
    }
}

/// Deletes a job, which cancels it if it has not finished.
async fn delete(caller: &mut Caller, job_id: String) {
    let action = Action::Other { call: "delete job", target: job_id.clone() };
    let request =
        v1::DeleteJobRequest { request_id: caller.request_id("c-"), namespace: JOBS.to_owned(), job_id };
    let call = |client: Client| {
        let request = request.clone();
        async move { client.delete_job(request).await.map(|answer| done(answer.header)) }
    };
    caller.until_known(action, call).await;
}
