//! Units of time in nanoseconds, in which the API and the stored formats count.

/// One millisecond.
pub const MILLISECOND: i64 = 1_000_000;
/// One second.
pub const SECOND: i64 = 1000 * MILLISECOND;
/// One minute.
pub const MINUTE: i64 = 60 * SECOND;
/// One hour.
pub const HOUR: i64 = 60 * MINUTE;
/// One day.
pub const DAY: i64 = 24 * HOUR;
