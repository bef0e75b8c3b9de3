//! This machine's wall clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sandkeeper_statemachine::Timestamp;

/// This machine's wall clock.
pub fn wall() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(nanos(since_epoch)).plus(wrong_by())
}

/// The offset of this node's wall clock in cluster tests, from `SANDKEEPER_TEST_CLOCK_WRONG_BY_SECONDS`. Release builds ignore
/// it.
fn wrong_by() -> i64 {
    #[cfg(debug_assertions)]
    {
        static SECONDS: std::sync::OnceLock<i64> = std::sync::OnceLock::new();
        let read = || {
            let text = std::env::var("SANDKEEPER_TEST_CLOCK_WRONG_BY_SECONDS").ok()?;
            text.parse::<i64>().ok()
        };
        SECONDS.get_or_init(|| read().unwrap_or(0)).saturating_mul(1_000_000_000)
    }
    #[cfg(not(debug_assertions))]
    0
}

/// A duration in nanoseconds, saturating.
pub fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
