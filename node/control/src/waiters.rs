//! Who waits for one sandbox to change. Thousands may, and each is woken when its own sandbox changes, not with every entry.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_statemachine::SandboxId;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::replica::{Replica, View};

type BySandbox = HashMap<SandboxId, Vec<Arc<Notify>>>;

/// See the module. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiters {
    by_sandbox: Arc<Mutex<BySandbox>>,
}

/// One that waits; it is forgotten with this.
struct Place<'a> {
    waiters: &'a Waiters,
    id: &'a SandboxId,
    woken: Arc<Notify>,
}

impl Waiters {
    /// Looks at the newest view, and again after each change of the sandbox, until `look` finds what it wants. `None`: it has not by
    /// `deadline`.
    pub(crate) async fn until<T>(
        &self,
        id: &SandboxId,
        replica: &Replica,
        deadline: Instant,
        mut look: impl FnMut(&View) -> Option<T>,
    ) -> Option<(Arc<View>, T)> {
        // First the place, then the look: what changes after the look finds somebody to wake.
        let place = self.take_place(id);
        loop {
            let found = replica.look(|view| look(view).map(|found| (Arc::clone(view), found)));
            if found.is_some() {
                return found;
            }
            timeout_at(deadline, place.woken.notified()).await.ok()?;
        }
    }

    /// After an event about the sandbox was published.
    pub(crate) fn wake(&self, id: &SandboxId) {
        if let Some(waiting) = self.by_sandbox.lock().get(id) {
            for woken in waiting {
                woken.notify_one();
            }
        }
    }

    /// After events that are not known one by one.
    pub(crate) fn wake_all(&self) {
        for woken in self.by_sandbox.lock().values().flatten() {
            woken.notify_one();
        }
    }

    fn take_place<'a>(&'a self, id: &'a SandboxId) -> Place<'a> {
        let woken = Arc::new(Notify::new());
        self.by_sandbox.lock().entry(id.clone()).or_default().push(Arc::clone(&woken));
        Place { waiters: self, id, woken }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut by_sandbox = self.waiters.by_sandbox.lock();
        let Some(waiting) = by_sandbox.get_mut(self.id) else { return };
        waiting.retain(|woken| !Arc::ptr_eq(woken, &self.woken));
        if waiting.is_empty() {
            by_sandbox.remove(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::api::testing::World;
    use crate::replica::Publisher;

    #[tokio::test(start_paused = true)]
    async fn who_waits_is_woken_by_its_own_sandbox_only_and_leaves_nothing_behind() {
        let mut world = World::with_agent();
        let (web, _) = world.create_strong("web");
        let (other, _) = world.create_strong("other");
        let (publisher, replica) = Publisher::new();
        world.publish(&publisher);
        let waiters = Waiters::default();
        let looks = Arc::new(Mutex::new(0));
        let wait = {
            let (waiters, web, looks) = (waiters.clone(), web.clone(), Arc::clone(&looks));
            let deadline = Instant::now() + Duration::from_secs(60);
            tokio::spawn(async move {
                let gone = |view: &View| {
                    *looks.lock() += 1;
                    view.state.sandbox(&web).is_none().then_some(())
                };
                waiters.until(&web, &replica, deadline, gone).await.is_some()
            })
        };
        tokio::time::sleep(Duration::from_secs(1)).await;
        waiters.wake(&other);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(*looks.lock(), 1);
        world.terminate(&web);
        world.report(&web, sandkeeper_statemachine::ReportedState::Absent);
        world.publish(&publisher);
        waiters.wake(&web);
        assert!(wait.await.unwrap());
        assert_eq!(*looks.lock(), 2);
        assert!(waiters.by_sandbox.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_at_its_deadline() {
        let mut world = World::with_agent();
        let (web, _) = world.create_strong("web");
        let (publisher, replica) = Publisher::new();
        world.publish(&publisher);
        let (waiters, deadline) = (Waiters::default(), Instant::now() + Duration::from_secs(1));
        let found = waiters.until(&web, &replica, deadline, |_| None::<()>).await;
        assert!(found.is_none());
        assert!(waiters.by_sandbox.lock().is_empty());
    }
}
