//! The event loop's part of an eviction.

use std::sync::Arc;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::Phase;
use tokio::sync::oneshot;

use super::Executor;
use crate::mailbox::Resident;
use crate::plan::Origin;

impl Executor {
    pub(crate) fn residents(&self) -> Vec<Resident> {
        let all = self.state.table.iter().filter_map(|(_, sandbox)| {
            let has_exited = match sandbox.phase {
                Phase::Creating { .. } | Phase::Failed(_) | Phase::Stopping { creating: true, .. } => {
                    return None;
                }
                Phase::Stopping { ended, .. } => ended,
                Phase::Exited { .. } => true,
                Phase::Probing | Phase::Running | Phase::Ending { .. } => false,
            };
            Some(Resident { spec: Arc::clone(&sandbox.order.spec), has_exited })
        });
        let stored = self.runtime.layers().map_or_default(|layers| layers.stored());
        let at_rest =
            stored.into_iter().filter(|layer| self.has_no_container(&layer.sandbox_id)).map(|layer| {
                let spec = SandboxSpec {
                    sandbox_id: layer.sandbox_id,
                    generation: layer.generation,
                    ..SandboxSpec::default()
                };
                Resident { spec: Arc::new(spec), has_exited: true }
            });
        all.filter(|one| self.state.fence.origin(&one.spec.cluster_id) == Origin::Ours)
            .chain(at_rest)
            .collect()
    }

    /// Whether at most a kept layer is left of a sandbox.
    fn has_no_container(&self, sandbox_id: &str) -> bool {
        self.state.table.get(sandbox_id).is_none_or(|sandbox| matches!(sandbox.phase, Phase::Failed(_)))
    }

    /// Continues an eviction that the planner has seen. See [`crate::mailbox::Message::Evict`].
    pub(crate) fn evict(&mut self, victim: &SandboxSpec, discards: bool, done: oneshot::Sender<bool>) {
        let id = victim.sandbox_id.clone();
        let sandbox =
            self.state.table.get(&id).filter(|found| found.order.spec.generation == victim.generation);
        let is_done = match sandbox.map(|sandbox| &sandbox.phase) {
            Some(Phase::Exited { .. }) if discards => return self.discard_files(id, done),
            _ if discards && self.has_no_container(&id) => return self.discard_files(id, done),
            Some(Phase::Exited { .. }) | None => true,
            Some(_) => {
                self.abandon_job(&id);
                false
            }
        };
        // The monitor may have given up.
        let _ = done.send(is_done);
    }

    fn discard_files(&mut self, sandbox_id: String, done: oneshot::Sender<bool>) {
        let runtime = Arc::clone(&self.runtime);
        let in_progress = self.discards.entry(sandbox_id.clone()).or_default().token();
        self.spawn(async move {
            if let Err(fault) = runtime.discard_files(&sandbox_id).await {
                tracing::error!(
                    sandbox_id,
                    fault = fault.with_causes(),
                    "cannot delete the files of a sandbox"
                );
            }
            drop(in_progress);
            let _ = done.send(true);
            None
        });
    }
}
