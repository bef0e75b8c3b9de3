//! Waiting for conditions.

use std::future::Future;
use std::time::{Duration, Instant};

/// The timeout for a condition. It is far longer than needed, even on a busy machine.
pub const LONG: Duration = Duration::from_secs(60);

/// The deadline of the clients that a cluster hands out.
pub(crate) const CLIENT_DEADLINE: Duration = Duration::from_secs(20);

/// The polling interval.
const LOOK: Duration = Duration::from_millis(20);

/// Polls until the condition returns a value.
///
/// # Panics
/// After [`LONG`], with the last error.
pub async fn eventually<T, F>(what: &str, look: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    eventually_for(LONG, what, look).await
}

/// Polls until the condition returns a value.
///
/// # Panics
/// After `limit`, with the last error.
pub async fn eventually_for<T, F>(limit: Duration, what: &str, mut look: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let start = Instant::now();
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) => {
                assert!(
                    start.elapsed() < limit,
                    "timed out after {limit:?} waiting until {what}; last result: {why}"
                )
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}
