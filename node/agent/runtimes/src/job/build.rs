//! Runs the build of a sandbox at most once. Its record works like that of a job.

use std::sync::Arc;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_builder::Log;
use sandkeeper_proto::v1;

use super::record::Record;
use crate::runtime::Runtime;

/// Runs a build unless it has run before, and returns its result.
pub async fn run<R: Runtime>(
    runtime: &R,
    sandbox: Arc<SandboxSpec>,
    task: v1::BuildTask,
    log: Log,
) -> v1::BuildResult {
    let once = async {
        let directory = runtime.directory(&sandbox.sandbox_id).filter(|_| sandbox.build);
        let record = Record(directory.ok_or("the sandbox was not created for a build")?.join("build"));
        let interrupted = failed("the agent restarted during the build; start the build again".to_owned());
        if let Some(result) = record.load::<v1::BuildResult>().await? {
            return Ok(if result == v1::BuildResult::default() { interrupted } else { result });
        }
        record.store(&interrupted).await?;
        let result = runtime.build(sandbox, task, log).await?;
        record.finish(&result).await;
        Ok::<_, String>(result)
    };
    once.await.unwrap_or_else(failed)
}

fn failed(message: String) -> v1::BuildResult {
    let failure = v1::BuildFailure { message, ..v1::BuildFailure::default() };
    v1::BuildResult { failure: Some(failure), ..v1::BuildResult::default() }
}
