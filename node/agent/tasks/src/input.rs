//! Bounds the input that waits on the agent until a sandbox reads it.

use std::sync::Arc;

use sandkeeper_supervisor::STDIN_WINDOW;
use sandkeeper_transport::replay::EXTRA_WINDOW;
use sandkeeper_transport::shares::{Claim, Full, Permit, Pool};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most input of one tunnel, counted with [`OVERHEAD`] for each message. A control node sends less unacknowledged
/// input than this, so the end of the tunnel is never stuck behind it.
const TUNNEL_BYTES: usize = 2 * STDIN_WINDOW;
/// About what a message costs beside its data, as control nodes count it.
const OVERHEAD: usize = 64;

/// The tasks that may have an [`EXTRA_WINDOW`] at once.
pub(super) fn wide_tasks(max_tunnels: usize) -> usize {
    max_tunnels / 128
}

/// The bytes that the tunnels of an agent share: enough to fill an eighth of them, and the extra windows.
pub fn pool(max_tunnels: usize) -> Pool {
    Pool::new(
        (max_tunnels / 8).max(4).saturating_mul(TUNNEL_BYTES) + wide_tasks(max_tunnels) * EXTRA_WINDOW,
        "bytes of input that the sandboxes of this agent have not read",
        "raise `max_tunnels` on the agent",
    )
}

/// The space for one tunnel's input. Clones share it.
#[derive(Clone)]
pub struct InputBuffer {
    own: Arc<Semaphore>,
    pool: Pool,
    claim: Claim,
}

/// The space of one message. Dropping it frees the space.
pub(super) struct Space {
    _own: OwnedSemaphorePermit,
    _shared: Permit,
}

impl InputBuffer {
    pub fn new(pool: Pool, claim: Claim) -> Self {
        Self { own: Arc::new(Semaphore::new(TUNNEL_BYTES)), pool, claim }
    }

    /// Adds capacity for an [`EXTRA_WINDOW`].
    pub(super) fn widen(&self) {
        self.own.add_permits(EXTRA_WINDOW);
    }

    /// Waits while the tunnel's own buffer is full. Fails if the namespace has used up its share.
    pub(super) async fn reserve(&self, bytes: usize) -> Result<Space, Full> {
        let size = (bytes + OVERHEAD).min(TUNNEL_BYTES);
        let own = Arc::clone(&self.own).acquire_many_owned(size as u32).await;
        Ok(Space {
            _own: own.expect("the semaphore is never closed"),
            _shared: self.pool.take_many(&self.claim, size)?,
        })
    }
}
