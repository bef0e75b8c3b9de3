//! Runs the job of a sandbox: at most once, and independently of the tunnels that wait for its result.
//!
//! The file `job` in the sandbox's directory holds an encoded `JobResult`. Before the command starts, that is the result of
//! an interrupted job. An agent that finds the file therefore has its answer, and never runs the command again.

mod command;

use std::path::PathBuf;
use std::time::Duration;

use prost::Message;
use sandkeeper_proto::v1::{self, JobStatus};
use tokio::sync::watch;

use crate::blocking::blocking;
use crate::causes::with_causes;
use crate::files::{self, Durability};
use crate::runtime::Runtime;
use crate::spec::SandboxSpec;

/// The name of the record in the sandbox's directory.
const RECORD: &str = "job";
/// How long the leader has to fetch the result of a command that may still be running, before the agent kills the sandbox.
const KILL_DELAY: Duration = Duration::from_secs(3);

/// The result of a job. `None`: it has not finished.
pub(crate) type PendingResult = watch::Receiver<Option<v1::JobResult>>;

/// Runs a job unless it has run before, and publishes its result.
pub(crate) async fn run<R: Runtime>(
    runtime: &R,
    sandbox: &SandboxSpec,
    task: &v1::JobTask,
    publish: watch::Sender<Option<v1::JobResult>>,
) {
    let sandbox_id = &sandbox.sandbox_id;
    let (result, may_be_running) = match run_once(runtime, sandbox, task).await {
        Ok(finished) => finished,
        Err(error) => (failed(error), false),
    };
    publish.send_replace(Some(result));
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
    let record = directory.join(RECORD);
    if let Some(result) = load(record.clone()).await? {
        let may_be_running = result.exit_code.is_none();
        return Ok((result, may_be_running));
    }
    command::prepare(runtime, sandbox_id, task).await?;
    store(record.clone(), &interrupted()).await?;
    let (result, may_be_running) =
        command::run(runtime, sandbox, task).await.unwrap_or_else(|error| (failed(error), false));
    if let Err(error) = store(record, &result).await {
        tracing::warn!(sandbox_id, error, "the result of a job will not survive a restart of the agent");
    }
    Ok((result, may_be_running))
}

async fn load(record: PathBuf) -> Result<Option<v1::JobResult>, String> {
    let content =
        blocking(move || files::read_if_there(&record)).await.map_err(|fault| with_causes(&fault))?;
    // A power cut may leave an empty or partial file.
    let decode = |content: Vec<u8>| {
        let result = v1::JobResult::decode(content.as_slice()).ok();
        result.filter(|result| result.status() != JobStatus::Unspecified).unwrap_or_else(interrupted)
    };
    Ok(content.map(decode))
}

/// No sandbox survives a reboot, so its job cannot start again after one.
async fn store(record: PathBuf, result: &v1::JobResult) -> Result<(), String> {
    let content = result.encode_to_vec();
    let stored = blocking(move || files::replace(&record, &content, Durability::UntilReboot)).await;
    stored.map_err(|fault| with_causes(&fault))
}

fn interrupted() -> v1::JobResult {
    failed("the agent restarted while the command was running; the job is not run again".to_owned())
}

fn failed(error: String) -> v1::JobResult {
    v1::JobResult { status: JobStatus::Failed.into(), error, ..v1::JobResult::default() }
}
