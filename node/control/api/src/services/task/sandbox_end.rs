//! Tells a caller that its command was killed because the sandbox ended.
//!
//! The agent only sees a signal. The cause is in the sandbox's record, which changes before a stop or a terminate takes
//! effect, but only after an expiry or the exit of the main command.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_consensus::wall_clock::{nanos, wall};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, SandboxEnd};
use sandkeeper_statemachine::{CauseKind, Phase, Sandbox, State};
use tokio::time::Instant;

use super::TaskOutputs;
use crate::services::Api;

/// The exit codes for SIGHUP, SIGKILL and SIGTERM, with which a sandbox ends its processes.
const KILLED: [i32; 3] = [129, 137, 143];
/// How long such an exit waits for a linearizable read.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it waits for the record to change, if the sandbox has probably ended.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How far this node's clock may be behind that of the agent.
const CLOCK_SKEW: Duration = Duration::from_millis(500);

impl Api {
    /// Sets `sandbox_end` in the exit of a command that runs in `sandbox`.
    pub(super) fn report_sandbox_end(&self, outputs: TaskOutputs, sandbox: Sandbox) -> TaskOutputs {
        let all =
            stream::unfold((outputs, self.clone(), sandbox), |(mut outputs, api, sandbox)| async move {
                let mut output = outputs.next().await?;
                if let Ok(Output::Exited(exited)) = &mut output {
                    Box::pin(api.set_sandbox_end(&sandbox, exited)).await;
                }
                Some((output, (outputs, api, sandbox)))
            });
        all.fuse().boxed()
    }

    /// Sets `sandbox_end` in one exit. The sandbox's own claim does not count.
    pub(super) async fn set_sandbox_end(&self, sandbox: &Sandbox, exited: &mut v1::ExecExited) {
        let end = self.sandbox_end(sandbox, exited).await;
        if end.is_some() || exited.usage.is_some() {
            exited.usage.get_or_insert_default().set_sandbox_end(end.unwrap_or_default());
        }
    }

    async fn sandbox_end(&self, sandbox: &Sandbox, exited: &v1::ExecExited) -> Option<SandboxEnd> {
        let has_other_cause =
            exited.usage.is_some_and(|usage| usage.limit() != v1::ProcessLimit::Unspecified);
        if !KILLED.contains(&exited.exit_code) || has_other_cause {
            return None;
        }
        // Without a leader, this node's own state has to do.
        let _ = self.read(None, Instant::now() + READ_TIMEOUT).await;
        let replica = self.parts().raft.replica();
        // A kill has no duration if the supervisor has gone.
        let is_likely = exited.usage.is_some_and(|usage| usage.wall_time.is_none())
            || replica
                .look(|view| view.state.sandbox(&sandbox.id).is_some_and(|found| is_due(found, &view.state)));
        let deadline = Instant::now() + if is_likely { REPORT_TIMEOUT } else { Duration::ZERO };
        let check = |view: &View| end_of(sandbox, &view.state);
        let ended =
            self.unless_stopped(self.parts().waiters.until(&sandbox.id, replica, deadline, check)).await;
        ended.ok()?.map(|(_, end)| end)
    }
}

/// How the generation that ran in the record `before` has ended, if it has.
fn end_of(before: &Sandbox, state: &State) -> Option<SandboxEnd> {
    let Some(now) = state.sandbox(&before.id) else {
        return Some(if is_due(before, state) { SandboxEnd::Expired } else { SandboxEnd::Terminated });
    };
    match now.status.phase {
        Phase::Terminating if now.status.cause().kind == CauseKind::Expired => Some(SandboxEnd::Expired),
        Phase::Terminating => Some(SandboxEnd::Terminated),
        Phase::Failed => Some(SandboxEnd::Failed),
        Phase::Running | Phase::Lost if now.status.generation == before.status.generation => None,
        _ => Some(SandboxEnd::Stopped),
    }
}

/// Whether the sandbox's expiry time has come.
fn is_due(sandbox: &Sandbox, state: &State) -> bool {
    sandbox.end_time().is_some_and(|time| time <= state.now(wall()).plus(nanos(CLOCK_SKEW)))
}
