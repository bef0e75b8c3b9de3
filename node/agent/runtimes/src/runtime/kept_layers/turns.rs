//! Lets one of a commit, a start and a removal act on a sandbox's layer at a time.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
struct Queue {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// Cancels the commits that have queued so far.
    commits: Mutex<CancellationToken>,
}

#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<String, Weak<Queue>>>);

/// The right to act on a sandbox's layer.
#[derive(Debug)]
pub(in crate::runtime) struct Turn {
    /// For a commit: cancelled once the layer is needed for something else.
    pub(in crate::runtime) interrupted: CancellationToken,
    _guard: OwnedMutexGuard<()>,
    _queue: Arc<Queue>,
}

impl Turns {
    /// Waits for all earlier turns. `interrupts`: commits give up theirs.
    pub(super) async fn take(&self, sandbox_id: &str, interrupts: bool) -> Turn {
        let queue = self.queue(sandbox_id);
        if interrupts {
            std::mem::take(&mut *queue.commits.lock()).cancel();
        }
        let interrupted = queue.commits.lock().child_token();
        Turn { interrupted, _guard: Arc::clone(&queue.lock).lock_owned().await, _queue: queue }
    }

    fn queue(&self, sandbox_id: &str) -> Arc<Queue> {
        let mut queues = self.0.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = queues.get(sandbox_id).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(sandbox_id.to_owned(), Arc::downgrade(&queue));
        queue
    }
}
