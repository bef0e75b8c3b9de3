//! Starts the job or build of a sandbox when the first tunnel asks for it.

use std::sync::Arc;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::Phase;
use sandkeeper_agent_jobs::{self as job, PendingResult};
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_builder::Log;
use sandkeeper_proto::v1;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Executor;

/// The job or build of a sandbox. It is kept until the sandbox is removed.
#[derive(Debug)]
pub(super) struct Job {
    result: PendingResult,
    abandoned: CancellationToken,
    _cancel: DropGuard,
}

impl Executor {
    /// The result of a sandbox's job, which is started if necessary. `None`: the sandbox cannot start it now.
    /// The job's blobs are in `namespace`.
    pub(super) fn job(
        &mut self,
        sandbox_id: &str,
        namespace: String,
        task: v1::JobTask,
    ) -> Option<PendingResult> {
        let host = Arc::clone(&self.job_host);
        self.start_once(sandbox_id, |runtime, spec, publish| async move {
            let spec = SandboxSpec { namespace, ..Arc::unwrap_or_clone(spec) };
            host.run(&*runtime, &spec, task, publish).await
        })
    }

    /// Like [`Self::job`], for a build.
    pub(super) fn build(&mut self, sandbox_id: &str, task: v1::BuildTask) -> Option<PendingResult> {
        let log = self.build_log(sandbox_id)?;
        self.start_once(sandbox_id, |runtime, spec, publish| async move {
            let build = Some(Box::new(job::build::run(&*runtime, spec, task, log).await));
            publish.send_replace(Some(v1::TaskResult { build, ..v1::TaskResult::default() }));
        })
    }

    /// The log of a sandbox's build, which need not have started. `None`: the sandbox is unknown.
    pub(super) fn build_log(&mut self, sandbox_id: &str) -> Option<Log> {
        self.state.table.get(sandbox_id)?;
        Some(self.build_logs.entry(sandbox_id.to_owned()).or_default().clone())
    }

    /// Ends a sandbox's job or build without a result. The leader then fails it with the sandbox's reason.
    pub(super) fn abandon_job(&self, sandbox_id: &str) {
        if let Some(job) = self.jobs.get(sandbox_id) {
            job.abandoned.cancel();
        }
    }

    /// Starts `run`, unless the sandbox already has its job or build. Every caller gets the same result.
    fn start_once<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        sandbox_id: &str,
        run: impl FnOnce(Arc<dyn Runtime>, Arc<SandboxSpec>, watch::Sender<Option<v1::TaskResult>>) -> F,
    ) -> Option<PendingResult> {
        if let Some(job) = self.jobs.get(sandbox_id) {
            return Some(job.result.clone());
        }
        let sandbox = self.state.table.get(sandbox_id)?;
        // A sandbox that has exited may have a result from before a restart of the agent.
        if !matches!(sandbox.phase, Phase::Running | Phase::Exited { .. }) || sandbox.freeze.may_be_frozen() {
            return None;
        }
        let runtime = Arc::clone(&self.runtime);
        let spec = Arc::clone(&sandbox.order.spec);
        let in_use = self.enter(sandbox_id);
        let (publish, result) = watch::channel(None);
        let stop = self.token.child_token();
        let abandoned = stop.child_token();
        self.jobs.insert(
            sandbox_id.to_owned(),
            Job { result: result.clone(), abandoned: abandoned.clone(), _cancel: stop.clone().drop_guard() },
        );
        let work = run(runtime, spec, publish.clone());
        self.tasks.spawn(async move {
            if abandoned.run_until_cancelled(work).await.is_none() {
                // The result stays pending until the sandbox is removed.
                stop.cancelled().await;
            }
            drop((publish, in_use));
        });
        Some(result)
    }
}
