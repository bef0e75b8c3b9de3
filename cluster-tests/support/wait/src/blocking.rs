//! Waits that block their thread.

use std::time::Duration;

use crate::{LONG, Outcome, Schedule, time_out};

/// Polls until `check` succeeds, and returns its value.
///
/// # Panics
/// After [`LONG`], with `what` and the last error.
#[track_caller]
pub fn eventually<O: Outcome>(what: &str, check: impl FnMut() -> O) -> O::Value {
    eventually_for(LONG, what, check)
}

/// Like [`eventually`], with another time limit.
///
/// # Panics
/// After `limit`, with `what` and the last error.
#[track_caller]
pub fn eventually_for<O: Outcome>(limit: Duration, what: &str, check: impl FnMut() -> O) -> O::Value {
    match try_for(limit, check) {
        Ok(value) => value,
        Err(error) => time_out(limit, what, &error),
    }
}

/// Like [`eventually`], with a fixed pause between checks. Use it to act within a short window.
///
/// # Panics
/// After [`LONG`], with `what` and the last error.
#[track_caller]
pub fn eventually_every<O: Outcome>(pause: Duration, what: &str, check: impl FnMut() -> O) -> O::Value {
    match poll(Schedule::fixed(LONG, pause), check) {
        Ok(value) => value,
        Err(error) => time_out(LONG, what, &error),
    }
}

/// Like [`eventually_for`], but returns the last error on a timeout. Use it in cleanup, which must not panic.
pub fn try_for<O: Outcome>(limit: Duration, check: impl FnMut() -> O) -> Result<O::Value, String> {
    poll(Schedule::backoff(limit), check)
}

fn poll<O: Outcome>(mut schedule: Schedule, mut check: impl FnMut() -> O) -> Result<O::Value, String> {
    loop {
        match check().into_result() {
            Ok(value) => return Ok(value),
            Err(error) => std::thread::sleep(schedule.next().ok_or(error)?),
        }
    }
}
