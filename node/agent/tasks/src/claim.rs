//! Notifies a supervisor of a claim or a restore before the first connection to a port, because the program there may ask
//! for the sandbox's variables. Commands carry them by themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_runtimes::runtime::Tasks;
use sandkeeper_agent_runtimes::usage::InUse;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use tokio::time::timeout;

use super::Failure;

/// How long a connection waits for the supervisor.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Does nothing once it has succeeded. A port must stay reachable without a supervisor, so a failure is only logged.
pub(super) async fn deliver(
    runtime: &dyn Tasks,
    sandbox: &SandboxSpec,
    in_use: &InUse,
    claim_envs: BTreeMap<String, String>,
) {
    // The supervisor of a restored virtual machine notices its new variables with the next task.
    let has_changed = !claim_envs.is_empty() || sandbox.restore.is_some();
    // Only sandboxes with an image and a network of their own serve their variables.
    if !has_changed || sandbox.image.is_empty() || sandbox.network == NetworkMode::Host {
        return;
    }
    let send = || async move {
        if let Some(channel) = runtime.connect(&sandbox.sandbox_id).await? {
            // Every supervisor knows this task, and it changes nothing.
            let task = Some(Task::ListProcesses(v1::ListProcessesTask {}));
            channel.start(&v1::ExecTask { task, claim_envs, ..Default::default() }).await?;
        }
        Ok::<(), Failure>(())
    };
    let delivered = timeout(TIMEOUT, Box::pin(in_use.claim_delivered().get_or_try_init(send))).await;
    if !matches!(delivered, Ok(Ok(()))) {
        tracing::debug!(sandbox_id = sandbox.sandbox_id, ?delivered, "cannot tell a supervisor of a claim");
    }
}
