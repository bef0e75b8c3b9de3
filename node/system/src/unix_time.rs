//! Times as the distance from 1970. An earlier time counts as 1970 itself.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The wall clock's time.
pub fn now() -> Duration {
    since_epoch(SystemTime::now())
}

/// The wall clock's time in nanoseconds, as the API counts it.
pub fn now_nanos() -> i64 {
    to_nanos(SystemTime::now())
}

/// How long after 1970 `time` is.
pub fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// `time` in nanoseconds. It saturates in the year 2262.
pub fn to_nanos(time: SystemTime) -> i64 {
    i64::try_from(since_epoch(time).as_nanos()).unwrap_or(i64::MAX)
}

/// The time that is `nanos` after 1970.
pub fn from_nanos(nanos: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_outside_the_range_saturate() {
        assert_eq!(to_nanos(from_nanos(7)), 7);
        assert_eq!(from_nanos(-7), UNIX_EPOCH);
        assert_eq!(to_nanos(UNIX_EPOCH - Duration::from_secs(1)), 0);
        assert_eq!(to_nanos(from_nanos(i64::MAX) + Duration::from_secs(1)), i64::MAX);
    }
}
