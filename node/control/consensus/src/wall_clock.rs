//! This machine's wall clock.

use std::time::Duration;

use sandkeeper_statemachine::Timestamp;
use sandkeeper_system::unix_time;

/// This machine's wall clock.
pub fn wall() -> Timestamp {
    Timestamp(unix_time::now_nanos()).plus(wrong_by())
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
        SECONDS.get_or_init(|| read().unwrap_or(0)).saturating_mul(sandkeeper_vocabulary::nanos::SECOND)
    }
    #[cfg(not(debug_assertions))]
    0
}

/// A duration in nanoseconds, saturating.
pub fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
