//! What an open task needs to know about its sandbox.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::sync::CancellationToken;

/// Whether a sandbox has exited or is frozen. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct Liveness {
    /// Cancelled when the sandbox's guard has exited.
    pub(super) ended: CancellationToken,
    frozen: Arc<AtomicBool>,
}

impl Liveness {
    pub(super) fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::Relaxed)
    }

    pub(super) fn set_frozen(&self, frozen: bool) {
        self.frozen.store(frozen, Ordering::Relaxed);
    }
}
