//! Bounds the calls to the cluster that anybody can cause, by sending tokens or sandbox ids that the gateway has not seen.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::error::ApiError;

const CONCURRENT: usize = 64;
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// The lookups in progress.
pub(crate) struct Lookups(Semaphore);

impl Default for Lookups {
    fn default() -> Self {
        Self(Semaphore::new(CONCURRENT))
    }
}

impl Lookups {
    /// Waits for a permit. A lookup with `is_known` needs none, so that a flood of unknown tokens does not delay
    /// established callers.
    pub(crate) async fn turn(&self, is_known: bool) -> Result<Option<SemaphorePermit<'_>>, ApiError> {
        if is_known {
            return Ok(None);
        }
        let Ok(Ok(permit)) = timeout(LONGEST_WAIT, self.0.acquire()).await else {
            let message = format!(
                "the gateway has reached its limit of {CONCURRENT} concurrent lookups of new tokens or sandboxes; try \
                 again, or add a gateway"
            );
            return Err(ApiError::limit("OVERLOADED", message));
        };
        Ok(Some(permit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_unknown_keys_wait_for_a_permit() {
        let (lookups, mut turns) = (Lookups::default(), Vec::new());
        for _ in 0..CONCURRENT {
            turns.push(lookups.turn(false).await.unwrap());
        }
        assert_eq!(lookups.turn(false).await.unwrap_err().status, 429);
        assert!(lookups.turn(true).await.is_ok());
        turns.pop();
        assert!(lookups.turn(false).await.is_ok());
    }
}
