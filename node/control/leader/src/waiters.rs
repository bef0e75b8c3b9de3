//! Calls that wait for one sandbox or volume to change. Each is woken only by events about its own subject.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_control_consensus::replica::{Replica, View};
use sandkeeper_statemachine::SandboxId;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

type ById<Id> = HashMap<Id, Vec<Arc<Notify>>>;

/// The waiting calls, by the id of their subject. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Waiters<Id = SandboxId> {
    by_id: Arc<Mutex<ById<Id>>>,
}

impl<Id> Default for Waiters<Id> {
    fn default() -> Self {
        Self { by_id: Arc::default() }
    }
}

/// A waiter's registration, which is removed on drop.
struct Registration<'a, Id: Hash + Eq> {
    waiters: &'a Waiters<Id>,
    id: &'a Id,
    woken: Arc<Notify>,
}

impl<Id: Clone + Hash + Eq> Waiters<Id> {
    /// Calls `check` on the newest view, and again after each change of the subject, until it returns a value.
    /// Returns `None` at `deadline`.
    pub async fn until<T>(
        &self,
        id: &Id,
        replica: &Replica,
        deadline: Instant,
        mut check: impl FnMut(&View) -> Option<T>,
    ) -> Option<(Arc<View>, T)> {
        // Register before checking, so that no later change is missed.
        let registration = self.register(id);
        loop {
            let found = replica.look(|view| check(view).map(|found| (Arc::clone(view), found)));
            if found.is_some() {
                return found;
            }
            timeout_at(deadline, registration.woken.notified()).await.ok()?;
        }
    }

    /// Wakes a subject's waiters, after an event about it was published.
    pub(crate) fn wake(&self, id: &Id) {
        if let Some(waiting) = self.by_id.lock().get(id) {
            for woken in waiting {
                woken.notify_one();
            }
        }
    }

    /// Wakes all waiters, when the individual events are unknown.
    pub(crate) fn wake_all(&self) {
        for woken in self.by_id.lock().values().flatten() {
            woken.notify_one();
        }
    }

    fn register<'a>(&'a self, id: &'a Id) -> Registration<'a, Id> {
        let woken = Arc::new(Notify::new());
        self.by_id.lock().entry(id.clone()).or_default().push(Arc::clone(&woken));
        Registration { waiters: self, id, woken }
    }
}

impl<Id: Hash + Eq> Drop for Registration<'_, Id> {
    fn drop(&mut self) {
        let mut by_id = self.waiters.by_id.lock();
        let Some(waiting) = by_id.get_mut(self.id) else { return };
        waiting.retain(|woken| !Arc::ptr_eq(woken, &self.woken));
        if waiting.is_empty() {
            by_id.remove(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sandkeeper_control_consensus::replica::Publisher;
    use test_lives::world::World;

    use super::*;

    fn publish(world: &World, publisher: &Publisher) {
        publisher.publish(View {
            state: world.state.clone(),
            applied: None,
            membership: sandkeeper_control_log::raft_types::StoredMembership::default(),
        });
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_wakes_only_for_its_sandbox_and_is_cleaned_up() {
        let mut world = World::with_agent();
        let (web, _) = world.create_strong("web");
        let (other, _) = world.create_strong("other");
        let (publisher, replica) = Publisher::new();
        publish(&world, &publisher);
        let waiters = Waiters::default();
        let looks = Arc::new(Mutex::new(0));
        let wait = {
            let waiters = waiters.clone();
            let web = web.clone();
            let looks = Arc::clone(&looks);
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
        publish(&world, &publisher);
        waiters.wake(&web);
        assert!(wait.await.unwrap());
        assert_eq!(*looks.lock(), 2);
        assert!(waiters.by_id.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_at_its_deadline() {
        let mut world = World::with_agent();
        let (web, _) = world.create_strong("web");
        let (publisher, replica) = Publisher::new();
        publish(&world, &publisher);
        let waiters = Waiters::default();
        let deadline = Instant::now() + Duration::from_secs(1);
        let found = waiters.until(&web, &replica, deadline, |_| None::<()>).await;
        assert!(found.is_none());
        assert!(waiters.by_id.lock().is_empty());
    }
}
