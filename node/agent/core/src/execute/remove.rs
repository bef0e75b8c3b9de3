//! Removes a sandbox's generation, once nothing else works on it.

use std::sync::Arc;
use std::time::Duration;

use super::probe::update_marks;
use super::{Executor, retry, shutdown};
use crate::plan::Input;

impl Executor {
    /// Performs [`crate::plan::Action::Remove`].
    pub(super) fn remove(&mut self, sandbox_id: String, grace: Duration, shut_down: bool) {
        let runtime = Arc::clone(&self.runtime);
        let sandbox = self.state.table.get(&sandbox_id);
        let has_probe = sandbox.is_none_or(|sandbox| sandbox.order.spec.readiness.is_some());
        let is_recorded = sandbox.is_none_or(|sandbox| sandbox.order.spec.records_activity());
        let is_frozen = sandbox.is_some_and(|sandbox| sandbox.freeze.may_be_frozen());
        let marks = has_probe.then(|| self.marks.clone());
        let activity = self.activity.clone().filter(|_| is_recorded);
        let save = self.saves.remove(&sandbox_id).filter(|returned| !returned.is_cancelled());
        let discards = self.discards.remove(&sandbox_id);
        let is_saved = self.saved.remove(&sandbox_id);
        let shut_down = shut_down && !grace.is_zero() && save.is_none();
        self.spawn(async move {
            // The next generation has its files in the same place.
            if let Some(discards) = discards {
                discards.close();
                discards.wait().await;
            }
            // A save must not outlive its generation. Stopping the sandbox cuts it short.
            if let Some(returned) = save {
                retry("stop a sandbox", &sandbox_id, || runtime.end(&sandbox_id, grace)).await;
                returned.cancelled().await;
            }
            let remove = |grace| {
                let runtime = &*runtime;
                let sandbox_id = &sandbox_id;
                retry("remove a sandbox", sandbox_id, move || runtime.remove(sandbox_id, grace))
            };
            let removal = Box::pin(async {
                if shut_down {
                    shutdown::before(remove, &*runtime, &sandbox_id, grace, is_frozen).await;
                } else {
                    remove(grace).await;
                }
            });
            match activity {
                Some(activity) => activity.retain(&*runtime, &sandbox_id, is_saved, removal).await,
                None => removal.await,
            }
            if let Some(marks) = marks {
                let id = sandbox_id.clone();
                update_marks(move || marks.clear(&id)).await;
            }
            Some(Input::Removed { sandbox_id })
        });
    }
}
