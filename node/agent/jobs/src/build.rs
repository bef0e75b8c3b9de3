//! Runs the build of a sandbox until it has a result, and keeps that.
//!
//! An agent that stops drops the build before it has one. The leader then sends the build again, and the runtime resumes it.

use std::sync::Arc;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_runtimes::runtime::{JobError, Tasks};
use sandkeeper_builder::Log;
use sandkeeper_proto::v1;

use super::record::Record;

/// What release 0.2.0 records as the result of a build that is still running.
const UNFINISHED: &str = "the agent restarted during the build; start the build again";

/// Runs a build unless it has finished before, and returns its result.
pub async fn run(
    runtime: &dyn Tasks,
    sandbox: Arc<SandboxSpec>,
    task: v1::BuildTask,
    log: Log,
) -> v1::BuildResult {
    let once = async {
        let directory = runtime.directory(&sandbox.sandbox_id).filter(|_| sandbox.build);
        let record = Record(directory.ok_or("the sandbox was not created for a build")?.join("build"));
        if let Some(result) = record.load::<v1::BuildResult>().await?
            && result != v1::BuildResult::default()
            && result != failed(UNFINISHED.to_owned())
        {
            return Ok(result);
        }
        let result = runtime.build(sandbox, task, log).await?;
        record.finish(&result).await;
        Ok::<_, JobError>(result)
    };
    once.await.unwrap_or_else(|error| failed(error.reason))
}

fn failed(message: String) -> v1::BuildResult {
    let failure = v1::BuildFailure { message, ..v1::BuildFailure::default() };
    v1::BuildResult { failure: Some(failure), ..v1::BuildResult::default() }
}
