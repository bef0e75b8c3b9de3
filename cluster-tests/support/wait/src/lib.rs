//! Waits for a condition by polling it. Synchronous tests use [`blocking`].
//!
//! A check runs at once, and then after pauses that double from 1 ms to 20 ms. It returns an [`Outcome`]. The time limit
//! is tested between checks, so a running check is never cancelled.
//!
//! The limit is in real time. On tokio's paused clock, the pauses advance that clock, but do not use up the time that
//! another thread or process needs.

pub mod blocking;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

/// The default time limit. It is far longer than needed, even on a busy machine.
pub const LONG: Duration = Duration::from_secs(60);

const FIRST_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// The result of one check. `false`, `None` and `Err` mean that the condition does not hold yet.
pub trait Outcome {
    /// What the wait returns.
    type Value;

    /// The value, or the reason why there is none yet.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("false".to_owned()) }
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

/// The error type is fixed, so that the compiler can infer it for `?` and `.into()` in a check.
impl<T> Outcome for Result<T, String> {
    type Value = T;

    fn into_result(self) -> Self {
        self
    }
}

/// Polls until `check` succeeds, and returns its value. A check that mutates what it captures can be written as
/// `|| std::future::ready(…)`.
///
/// # Panics
/// After [`LONG`], with `what` and the last error.
pub async fn eventually<O: Outcome, F>(what: &str, check: impl FnMut() -> F) -> O::Value
where
    F: Future<Output = O>,
{
    eventually_for(LONG, what, check).await
}

/// Like [`eventually`], with another time limit.
///
/// # Panics
/// After `limit`, with `what` and the last error.
pub async fn eventually_for<O: Outcome, F>(
    limit: Duration,
    what: &str,
    mut check: impl FnMut() -> F,
) -> O::Value
where
    F: Future<Output = O>,
{
    let mut schedule = Schedule::backoff(limit);
    loop {
        let error = match check().await.into_result() {
            Ok(value) => return value,
            Err(error) => error,
        };
        let Some(pause) = schedule.next() else { time_out(limit, what, &error) };
        tokio::time::sleep(pause).await;
    }
}

/// Yields the pauses between checks until the time limit has passed.
struct Schedule {
    start: Instant,
    limit: Duration,
    pause: Duration,
    max_pause: Duration,
}

impl Schedule {
    fn backoff(limit: Duration) -> Self {
        Self { start: Instant::now(), limit, pause: FIRST_PAUSE, max_pause: MAX_PAUSE }
    }

    fn fixed(limit: Duration, pause: Duration) -> Self {
        Self { start: Instant::now(), limit, pause, max_pause: pause }
    }
}

impl Iterator for Schedule {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let pause = self.pause;
        self.pause = (pause * 2).min(self.max_pause);
        (self.start.elapsed() < self.limit).then_some(pause)
    }
}

#[track_caller]
fn time_out(limit: Duration, what: &str, error: &str) -> ! {
    panic!("timed out after {limit:?} waiting for: {what}; last result: {error}")
}
