//! Refuses a resize below the memory in use, which only the sandbox's agent knows.

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_statemachine::{Command, Phase, Rejection, Request, Sandbox, State};
use sandkeeper_vocabulary::capabilities;
use tonic::Status;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::rejected;

/// Whether a running sandbox would get a lower memory limit. The decider rejects a resize on any other agent.
fn shrinks(state: &State, sandbox: &Sandbox, limit: u64) -> bool {
    let agent = sandbox.holder().and_then(|agent| state.agent(agent));
    sandbox.status.phase == Phase::Running
        && !(1..=limit).contains(&sandbox.spec.template.resources.memory_bytes)
        && agent
            .is_some_and(|agent| agent.spec.effective_capabilities().features.contains(capabilities::RESIZE))
}

impl Api {
    pub(super) async fn check_shrink(&self, request: &Request, call: &Call) -> Result<(), Status> {
        let Command::UpdateSandbox { target, update } = &request.command else { return Ok(()) };
        let Some(limit) = update.resources.map(|asked| asked.memory_bytes).filter(|limit| *limit > 0) else {
            return Ok(());
        };
        let state = self.read(None, call.deadline).await?.state;
        let found = call
            .scope()
            .find(&state, &target.sandbox)
            .ok()
            .filter(|found| shrinks(&state, found, limit))
            .cloned();
        // Holding a state forces copy-on-write.
        drop(state);
        let Some(sandbox) = found else { return Ok(()) };
        let id = Some(v1::SandboxRef { sandbox_id: sandbox.id.to_string(), ..v1::SandboxRef::default() });
        let stats = self.run_task(call, id, Task::Stats(v1::StatsTask::default())).await?.stats;
        match stats.unwrap_or_default().memory_bytes() {
            used if used <= limit => Ok(()),
            used => Err(rejected(Rejection::FailedPrecondition(format!(
                "cannot resize {}: it uses {} MiB of memory; ask for more than that, or free some first",
                sandbox.spec.name,
                used.div_ceil(1 << 20)
            )))),
        }
    }
}
