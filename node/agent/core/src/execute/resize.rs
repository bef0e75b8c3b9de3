//! Changes the limits and the reservation of a running sandbox.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::spec::SandboxSpec;

use super::Executor;
use crate::plan::Input;

/// The pause after a failure. Under cgroup v1, the kernel refuses a limit if the sandbox has grown since the leader's check.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl Executor {
    pub(super) fn resize(&mut self, spec: Arc<SandboxSpec>) {
        let runtime = Arc::clone(&self.runtime);
        self.spawn(async move {
            let resized = runtime.resize(&spec).await;
            let sandbox_id = spec.sandbox_id.clone();
            if let Err(fault) = &resized {
                tracing::warn!(
                    sandbox_id,
                    fault = fault.with_causes(),
                    "cannot resize a sandbox; trying again"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Some(Input::Resized {
                sandbox_id,
                generation: spec.generation,
                size: resized.ok().map(|()| spec.size()),
            })
        });
    }
}
