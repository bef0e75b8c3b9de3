//! Runs the job of a sandbox: at most once, and independently of the tunnels that wait for its result.
//!
//! The file `job` in the sandbox's directory holds an encoded `JobResult`. Before the command starts, that is the result of
//! an interrupted job. An agent that finds the file therefore has its answer, and never runs the command again.

pub(crate) mod build;
mod command;
mod record;

use std::time::Duration;

use sandkeeper_proto::v1::{self, JobStatus};
use tokio::sync::watch;

use self::record::Record;
use crate::runtime::Runtime;
use crate::spec::SandboxSpec;

/// The name of the record in the sandbox's directory.
const RECORD: &str = "job";
/// How long the leader has to fetch the result of a command that may still be running, before the agent kills the sandbox.
const KILL_DELAY: Duration = Duration::from_secs(3);

/// The result of a job or a build. `None`: it has not finished.
pub(crate) type PendingResult = watch::Receiver<Option<v1::TaskResult>>;

/// Runs a job unless it has run before, and publishes its result.
pub(crate) async fn run<R: Runtime>(
    runtime: &R,
    sandbox: &SandboxSpec,
    task: &v1::JobTask,
    publish: watch::Sender<Option<v1::TaskResult>>,
) {
    let sandbox_id = &sandbox.sandbox_id;
    let (result, may_be_running) = match run_once(runtime, sandbox, task).await {
        Ok(finished) => finished,
        Err(error) => (failed(error), false),
    };
    publish.send_replace(Some(v1::TaskResult { job: Some(result), ..v1::TaskResult::default() }));
    if may_be_running {
        tokio::time::sleep(KILL_DELAY).await;
        if let Err(fault) = runtime.end(sandbox_id, Duration::ZERO).await {
            tracing::error!(sandbox_id, fault = fault.with_causes(), "cannot kill the sandbox of a job");
        }
    }
}

/// Returns the result, and whether the command may still be running. After an error, the command was not started.
async fn run_once<R: Runtime>(
    runtime: &R,
    sandbox: &SandboxSpec,
    task: &v1::JobTask,
) -> Result<(v1::JobResult, bool), String> {
    let sandbox_id = &sandbox.sandbox_id;
    let directory = runtime.directory(sandbox_id).ok_or("this agent's runtime cannot run jobs")?;
    let record = Record(directory.join(RECORD));
    if let Some(result) = record.load::<v1::JobResult>().await? {
        let result = if result.status() == JobStatus::Unspecified { interrupted() } else { result };
        let may_be_running = result.exit_code.is_none();
        return Ok((result, may_be_running));
    }
    command::prepare(runtime, sandbox_id, task).await?;
    record.store(&interrupted()).await?;
    let (result, may_be_running) =
        command::run(runtime, sandbox, task).await.unwrap_or_else(|error| (failed(error), false));
    record.finish(&result).await;
    Ok((result, may_be_running))
}

fn interrupted() -> v1::JobResult {
    failed("the agent restarted while the command was running; the job is not run again".to_owned())
}

fn failed(error: String) -> v1::JobResult {
    v1::JobResult { status: JobStatus::Failed.into(), error, ..v1::JobResult::default() }
}
