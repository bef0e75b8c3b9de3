//! Starts the job of a sandbox when the first tunnel asks for it.

use std::sync::Arc;

use sandkeeper_proto::v1;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use super::Executor;
use crate::job::{self, PendingResult};
use crate::runtime::Runtime;
use crate::table::Phase;

/// The job of a sandbox. It is kept until the sandbox is removed.
#[derive(Debug)]
pub(super) struct Job {
    result: PendingResult,
    _cancel: DropGuard,
}

impl<R: Runtime> Executor<R> {
    /// The result of a sandbox's job, which is started if necessary. `None`: the sandbox cannot start it now.
    pub(super) fn job(&mut self, sandbox_id: &str, task: v1::JobTask) -> Option<PendingResult> {
        if let Some(job) = self.jobs.get(sandbox_id) {
            return Some(job.result.clone());
        }
        let sandbox = self.state.table.get(sandbox_id)?;
        // A sandbox that has exited may have a result from before a restart of the agent.
        if !matches!(sandbox.phase, Phase::Running | Phase::Exited { .. }) || sandbox.freeze.may_be_frozen() {
            return None;
        }
        let (runtime, spec) = (Arc::clone(&self.runtime), Arc::clone(&sandbox.order.spec));
        let in_use = self.enter(sandbox_id);
        let (publish, result) = watch::channel(None);
        let stop = self.token.child_token();
        self.jobs.insert(
            sandbox_id.to_owned(),
            Job { result: result.clone(), _cancel: stop.clone().drop_guard() },
        );
        self.tasks.spawn(async move {
            stop.run_until_cancelled(job::run(&*runtime, &spec, &task, publish)).await;
            drop(in_use);
        });
        Some(result)
    }
}
