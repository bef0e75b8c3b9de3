//! Runs readiness probes, and records their success.

use std::sync::Arc;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::{Check, SandboxSpec};
use sandkeeper_agent_base::table::{Order, Sandbox};
use sandkeeper_agent_runtimes::readiness;
use sandkeeper_agent_runtimes::readiness::ProbeFailure;
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_async::try_blocking;
use tokio_util::sync::CancellationToken;

use super::Executor;
use crate::mailbox::Message;
use crate::plan::Input;

/// Changes the record of which sandboxes have been ready. After a failure, the next agent only probes them again.
pub(super) async fn update_marks(change: impl FnOnce() -> Result<(), FileFault> + Send + 'static) {
    if let Ok(Err(fault)) = try_blocking(change).await {
        tracing::warn!(%fault, cause = %fault.source, "cannot record which sandboxes have been ready");
    }
}

async fn attempt(runtime: &dyn Runtime, spec: &SandboxSpec, check: &Check) -> Result<(), ProbeFailure> {
    if runtime.runs_workloads() { readiness::check(runtime, spec, check).await } else { Ok(()) }
}

impl Executor {
    /// Probes a sandbox until it is ready, the deadline passes, or [`Self::end_probing`] is called.
    pub(super) fn probe(&mut self, order: &Order, until: Option<BootTime>) {
        let Some(probe) = order.spec.readiness.clone() else { return };
        let spec = Arc::clone(&order.spec);
        let sandbox_id = spec.sandbox_id.clone();
        let generation = spec.generation;
        let stop = CancellationToken::new();
        self.probes.insert(sandbox_id.clone(), stop.clone());
        let runtime = Arc::clone(&self.runtime);
        let marks = self.marks.clone();
        let mailbox = self.mailbox.clone();
        self.spawn(async move {
            let mut reported = String::new();
            let report = |waits_for: String| {
                if waits_for != reported {
                    reported.clone_from(&waits_for);
                    let waits = Input::Waits { sandbox_id: sandbox_id.clone(), generation, waits_for };
                    // This is only informational, so it is dropped if the mailbox is full.
                    let _ = mailbox.try_send(Message::Runtime(waits));
                }
            };
            let attempt = || attempt(&*runtime, &spec, &probe.check);
            let ready = Box::pin(readiness::wait_until_ready(&probe, until, attempt, report));
            let result = stop.run_until_cancelled(ready).await?;
            if result.is_ok() {
                let id = sandbox_id.clone();
                update_marks(move || marks.set(&id, generation)).await;
            }
            Some(Input::Probed { sandbox_id, generation, result })
        });
    }

    /// Starts or stops repeating the probe of a running sandbox.
    pub(super) fn repeat_probe(&mut self, sandbox: &Sandbox) {
        let spec = Arc::clone(&sandbox.order.spec);
        if !sandbox.repeats_probe() {
            self.repeated_probes.remove(&spec.sandbox_id);
            return;
        }
        if self.repeated_probes.contains_key(&spec.sandbox_id) {
            return;
        }
        let stop = self.token.child_token();
        self.repeated_probes.insert(spec.sandbox_id.clone(), stop.clone().drop_guard());
        let runtime = Arc::clone(&self.runtime);
        let mailbox = self.mailbox.clone();
        self.tasks.spawn(stop.run_until_cancelled_owned(async move {
            let Some(probe) = &spec.readiness else { return };
            loop {
                let attempt = || attempt(&*runtime, &spec, &probe.check);
                let waits_for = readiness::wait_until_not_ready(probe, attempt).await;
                let sandbox_id = spec.sandbox_id.clone();
                let generation = spec.generation;
                // The mailbox is closed only when the agent shuts down.
                let _ =
                    mailbox.send(Message::Runtime(Input::Waits { sandbox_id, generation, waits_for })).await;
            }
        }));
    }

    pub(super) fn end_probing(&mut self, sandbox_id: &str) {
        if let Some(stop) = self.probes.remove(sandbox_id) {
            stop.cancel();
        }
    }
}
