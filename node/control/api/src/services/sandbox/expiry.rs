//! Postpones a sandbox's expiry while it is being copied.
//!
//! The agent enforces the expiry by itself, so the recorded time has to move. It moves in short steps, so nothing has to be
//! undone if the copy fails or this node dies.

use std::pin::pin;
use std::time::Duration;

use sandkeeper_control_consensus::wall_clock::{nanos, wall};
use sandkeeper_statemachine::{
    Command, NewTtl, Outcome, Revision, Sandbox, SandboxRef, SandboxUpdate, Target, TtlMode,
};
use tokio::time::{Instant, timeout};

use crate::services::Api;
use crate::services::call::Call;

/// A sandbox with less time left than this gets [`STEP`].
const MARGIN: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_mins(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A copy that has ended.
pub(super) struct Copied<T> {
    pub result: T,
    /// The revision that the source has if nobody else has changed it.
    pub revision: Revision,
}

impl Api {
    /// Runs `copy`, and keeps `source` from expiring meanwhile, for at most [`LIMIT`].
    pub(super) async fn before_expiry<T>(
        &self,
        source: &Sandbox,
        call: &Call,
        copy: impl Future<Output = T>,
    ) -> Copied<T> {
        let mut copy = pin!(copy);
        let mut unchanged = source.status.revision;
        let until = Instant::now() + LIMIT;
        while Instant::now() < until {
            if let Ok(result) = timeout(CHECK_INTERVAL, &mut copy).await {
                return Copied { result, revision: unchanged };
            }
            let Some(before) = self.revision_if_expiring(source) else { continue };
            let sandbox =
                SandboxRef::Id { namespace: source.spec.name.namespace.clone(), id: source.id.clone() };
            let target = Target { sandbox, expected_revision: Some(before) };
            let ttl = Some(NewTtl::new(nanos(STEP), TtlMode::Extend));
            let update = SandboxUpdate { ttl, ..SandboxUpdate::default() };
            // After a refusal, such as that of a quota, the sandbox expires and the copy says so.
            let outcome =
                Box::pin(self.submit_idempotent(Command::UpdateSandbox { target, update }, call)).await;
            if let Ok(Outcome::Sandbox { sandbox, .. }) = outcome
                && before == unchanged
            {
                unchanged = sandbox.status.revision;
            }
        }
        Copied { result: copy.await, revision: unchanged }
    }

    fn revision_if_expiring(&self, source: &Sandbox) -> Option<Revision> {
        self.parts().raft.replica().look(|view| {
            let status = &view.state.sandbox(&source.id)?.status;
            (status.expire_time? <= view.state.now(wall()).plus(nanos(MARGIN))).then_some(status.revision)
        })
    }
}
