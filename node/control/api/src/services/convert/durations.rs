//! Decodes durations to nanoseconds.

use prost_types::Duration as WireDuration;
use sandkeeper_statemachine::limits::MAX_DURATION_NANOS;
use sandkeeper_vocabulary::nanos::SECOND;

use super::Fields;

/// Decodes a duration, which may be 0, to nanoseconds. Records a violation if it is invalid. The core checks
/// the maximum.
pub(super) fn non_negative(fields: &mut Fields, field: &str, wire: &WireDuration) -> Option<i64> {
    let nanos = nanos_of(wire);
    fields.require(nanos.is_some(), field, "must be a valid, non-negative duration");
    nanos
}

/// Decodes a duration to nanoseconds. Records a violation unless it is positive and at most ten years.
pub(super) fn positive(fields: &mut Fields, field: &str, wire: &WireDuration) -> Option<i64> {
    let nanos = nanos_of(wire).filter(|nanos| (1..=MAX_DURATION_NANOS).contains(nanos));
    fields.require(nanos.is_some(), field, "must be more than 0 and at most ten years");
    nanos
}

/// A malformed duration becomes a value that no limit allows.
pub(super) fn nanos_or(wire: Option<WireDuration>, default: i64) -> i64 {
    wire.map_or(default, |wire| nanos_of(&wire).unwrap_or(-1))
}

/// A duration in nanoseconds, or `None` if it is negative or invalid. In a valid one, both parts have the
/// same sign and `nanos` is below one second.
pub(super) fn nanos_of(wire: &WireDuration) -> Option<i64> {
    let normal = (0..SECOND).contains(&wire.nanos.into()) && wire.seconds >= 0;
    let seconds = wire.seconds.checked_mul(SECOND).filter(|_| normal)?;
    seconds.checked_add(wire.nanos.into())
}
