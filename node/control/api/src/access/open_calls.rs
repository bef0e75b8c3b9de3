//! Checks all lasting calls again with one timer, so that an idle call is never woken for its credentials.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

/// How often the credentials of an open call are checked.
pub(super) const RECHECK: Duration = Duration::from_millis(500);

/// The calls that were added since the last round.
pub(super) struct OpenCalls<C>(Mutex<Vec<Weak<C>>>);

impl<C: Send + Sync + 'static> OpenCalls<C> {
    /// Checks each call until it is dropped or `may_continue` returns false. The task ends when this is dropped.
    pub(super) fn start(may_continue: fn(&C) -> bool) -> Arc<Self> {
        let calls = Arc::new(Self(Mutex::default()));
        let owner = Arc::downgrade(&calls);
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Some(added) = owner.upgrade().map(|calls| std::mem::take(&mut *calls.0.lock())) {
                for call in std::mem::take(&mut open).into_iter().chain(added) {
                    if Weak::upgrade(&call).is_some_and(|call| may_continue(&call)) {
                        open.push(call);
                    }
                    consume_budget().await;
                }
                sleep(RECHECK).await;
            }
        });
        calls
    }

    pub(super) fn add(&self, call: &Arc<C>) {
        self.0.lock().push(Arc::downgrade(call));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_task_checks_every_call_until_it_is_denied() {
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let open = OpenCalls::start(|checks: &AtomicU32| checks.fetch_add(1, Ordering::Relaxed) < 2);
        let calls: Vec<_> = (0..1_000).map(|_| Arc::default()).inspect(|call| open.add(call)).collect();
        sleep(10 * RECHECK).await;
        assert!(calls.iter().all(|checks| checks.load(Ordering::Relaxed) == 3));
        assert_eq!(tasks(), 1);
        drop(open);
        sleep(2 * RECHECK).await;
        assert_eq!(tasks(), 0);
    }
}
