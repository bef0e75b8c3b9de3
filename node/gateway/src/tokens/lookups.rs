//! Bounds the calls to the cluster that anybody can cause, by sending tokens or sandbox ids that the gateway has not seen.

use std::time::Duration;

use axum::http::StatusCode;
use sandkeeper_client::Reason;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::error::ApiError;

const MAX_RUNNING: usize = 64;
/// The most lookups that wait to run. A responsive cluster serves them all in a fraction of a second.
const MAX_QUEUED: usize = 4_096;

/// The lookups in progress.
pub(crate) struct Lookups {
    running: Semaphore,
    queue: Semaphore,
    longest_wait: Duration,
}

impl Lookups {
    pub(crate) fn new(longest_wait: Duration) -> Self {
        Self { running: Semaphore::new(MAX_RUNNING), queue: Semaphore::new(MAX_QUEUED), longest_wait }
    }

    /// Waits for a permit. A lookup with `is_known` needs none, so that a flood of unknown tokens does not delay
    /// established callers.
    pub(crate) async fn acquire(&self, is_known: bool) -> Result<Option<SemaphorePermit<'_>>, ApiError> {
        if is_known {
            return Ok(None);
        }
        let _queued = self.queue.try_acquire().map_err(|_| {
            let message = format!(
                "the gateway has reached its fixed limit of {MAX_QUEUED} waiting lookups of new tokens or sandboxes; try \
                 again, or add a gateway"
            );
            ApiError::limit(Reason::Overloaded, message)
        })?;
        let Ok(Ok(permit)) = timeout(self.longest_wait, self.running.acquire()).await else {
            let message = "the cluster responds too slowly to lookups of new tokens or sandboxes; try again";
            let error = ApiError::with_status(StatusCode::SERVICE_UNAVAILABLE, Reason::Overloaded, message);
            return Err(ApiError { retry_after: Some(Duration::from_secs(1)), ..error });
        };
        Ok(Some(permit))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_unknown_keys_wait_for_a_permit() {
        let lookups = Lookups::new(Duration::from_secs(5));
        let mut turns = Vec::new();
        for _ in 0..MAX_RUNNING {
            turns.push(lookups.acquire(false).await.unwrap());
        }
        assert_eq!(lookups.acquire(false).await.unwrap_err().status, 503);
        let mut waiting: Vec<_> =
            (0..MAX_QUEUED).map(|_| Box::pin(tokio::task::unconstrained(lookups.acquire(false)))).collect();
        assert!(waiting.iter_mut().all(|lookup| lookup.now_or_never().is_none()));
        assert_eq!(lookups.acquire(false).now_or_never().unwrap().unwrap_err().status, 429);
        drop(waiting);
        assert!(lookups.acquire(true).await.is_ok());
        turns.pop();
        assert!(lookups.acquire(false).await.is_ok());
    }
}
