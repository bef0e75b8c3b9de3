//! The tasks of a client that have not ended, so that it can close them before its program exits.

use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Clones share the tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenTasks {
    closing: CancellationToken,
    running: TaskTracker,
}

/// One task's registration in [`OpenTasks`].
pub(crate) struct Registration {
    /// The signal to close the task.
    pub(crate) closing: CancellationToken,
    /// The task holds it until its end is certain.
    pub(crate) running: TaskTrackerToken,
}

impl OpenTasks {
    pub(crate) fn add(&self) -> Registration {
        Registration { closing: self.closing.child_token(), running: self.running.token() }
    }

    pub(crate) async fn close(&self) {
        self.closing.cancel();
        self.running.close();
        // The other end closes the rest by itself.
        let _ = timeout(CLOSE_TIMEOUT, self.running.wait()).await;
    }
}
