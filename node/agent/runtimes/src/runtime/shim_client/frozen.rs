//! The mark of a sandbox that may be frozen. It is set before a freeze and removed after a thaw. Guards read it before
//! a graceful stop, and the agent reads it after a restart.

use sandkeeper_async::blocking;

use super::{Guards, RuntimeFault};

impl Guards {
    /// Runs `change`, which freezes or thaws a sandbox, and keeps the mark up to date. A sandbox that has exited counts
    /// as thawed.
    pub(in crate::runtime) async fn set_frozen(
        &self,
        sandbox_id: &str,
        frozen: bool,
        change: impl Future<Output = Result<(), RuntimeFault>>,
    ) -> Result<(), RuntimeFault> {
        let dir = self.dir(sandbox_id);
        match (self.handle(sandbox_id), frozen) {
            (Some(_), true) => {
                blocking(move || dir.mark_frozen(true)).await?;
                change.await
            }
            (Some(_), false) => {
                change.await?;
                Ok(blocking(move || dir.mark_frozen(false)).await?)
            }
            (None, true) => Err(RuntimeFault::processes(sandbox_id, "it has exited")),
            (None, false) => Ok(()),
        }
    }

    /// See [`crate::runtime::Suspension::frozen`].
    pub(in crate::runtime) async fn frozen(&self) -> Vec<String> {
        let living: Vec<_> = self.living().into_iter().map(|id| (self.dir(&id), id)).collect();
        blocking(move || {
            living.into_iter().filter_map(|(dir, id)| dir.is_marked_frozen().then_some(id)).collect()
        })
        .await
    }
}
