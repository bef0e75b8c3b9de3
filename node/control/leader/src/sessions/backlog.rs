//! Bounds the memory of tunnels whose callers read more slowly than their sandboxes write.
//!
//! HTTP/2 buffers a whole window for such a tunnel, about 4 MiB with the queues. A smaller window would slow down every
//! stream, so the number of these tunnels is limited instead.

use std::pin::pin;
use std::sync::Arc;

use futures::{Stream, StreamExt, poll};
use sandkeeper_control_ingress::bounds::Budget;
use sandkeeper_statemachine::Label;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// A tunnel was closed, because too many were backlogged.
#[derive(Debug, thiserror::Error)]
#[error(
    "this control node has reached its limit of {limit} tunnels with unread output, and closed the oldest of \
     the namespace with the most; read the output sooner, or raise `max_tunnels` on the control node"
)]
pub(super) struct EvictedError {
    limit: usize,
}

/// The backlogged tunnels of a node. Beyond the limit, the namespace with the most loses its oldest.
#[derive(Clone, Debug)]
pub(super) struct Backlog(Arc<Budget>);

impl Backlog {
    pub(super) fn new(max_tunnels: usize) -> Self {
        Self(Budget::new(max_tunnels.div_ceil(8)))
    }

    /// Sends `messages` to a caller until either ends. The tunnel counts as backlogged from when the caller's queue is
    /// full until no message waits. Fails if it is evicted.
    pub(super) async fn relay<T>(
        &self,
        messages: impl Stream<Item = T>,
        caller: &mpsc::Sender<T>,
        namespace: Option<&Label>,
    ) -> Result<(), EvictedError> {
        let evicted = Arc::new(CancellationToken::new());
        let mut charge = self.0.charge(Arc::<CancellationToken>::downgrade(&evicted));
        if let Some(namespace) = namespace {
            charge.restart_in(namespace);
        }
        let relay = async {
            let mut messages = pin!(messages.peekable());
            while let Some(message) = messages.next().await {
                if caller.capacity() == 0 {
                    let is_over_limit = charge.set(1);
                    if is_over_limit {
                        self.0.enforce();
                    }
                }
                if caller.send(message).await.is_err() {
                    return;
                }
                if poll!(messages.as_mut().peek()).is_pending() {
                    charge.set(0);
                }
            }
        };
        evicted.run_until_cancelled(relay).await.ok_or_else(|| EvictedError { limit: self.0.capacity() })
    }
}
