//! When a failed request is repeated.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

use crate::error::RegistryError;

/// The most consecutive attempts without progress. With backoff, a registry that refuses connections gets about ten
/// seconds.
const ATTEMPTS: usize = 6;
/// A mirror gets fewer attempts, because it has a fallback.
const MIRROR_ATTEMPTS: usize = 2;
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// The longest `Retry-After` that is waited for. All pauses of a request then fit into the deadline of a pull.
const LONGEST_RETRY_AFTER: Duration = Duration::from_secs(60);
/// How many authorization failures count as final.
const MAX_UNAUTHORIZED: usize = 3;
/// How many rate-limited responses count as final. A limit of seconds passes within these attempts, and further
/// ones would only prolong a limit of hours.
const MAX_RATE_LIMITED: usize = 3;
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(1);

/// The remaining retries of one request.
pub struct Retries {
    pauses: ExponentialBackoff,
    is_mirror: bool,
    /// The number of authorization failures so far.
    unauthorized: usize,
    rate_limited: usize,
}

impl Retries {
    pub fn new(is_mirror: bool) -> Self {
        let pauses = ExponentialBuilder::default()
            .with_jitter()
            .with_min_delay(FIRST_PAUSE)
            .with_max_delay(LONGEST_PAUSE)
            .with_max_times(if is_mirror { MIRROR_ATTEMPTS } else { ATTEMPTS } - 1);
        Self { pauses: pauses.build(), is_mirror, unauthorized: 0, rate_limited: 0 }
    }

    /// Waits for the next attempt, or returns `error` if it is final.
    pub async fn wait(&mut self, error: RegistryError) -> Result<(), RegistryError> {
        let Some((why, pause)) = self.next(&error) else { return Err(error) };
        tracing::warn!(why, "retrying the pull in {pause:?}");
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// The reason for and delay before the next attempt.
    fn next<'a>(&mut self, error: &'a RegistryError) -> Option<(&'a str, Duration)> {
        let (why, least) = match error {
            RegistryError::Permanent(_) | RegistryError::Local(_) => return None,
            // The next source is quicker.
            RegistryError::Throttled(_, delay) if self.is_mirror && *delay > LONGEST_PAUSE => return None,
            // An earlier attempt would fail, and another agent may have the image.
            RegistryError::Throttled(_, delay) if *delay > LONGEST_RETRY_AFTER => return None,
            RegistryError::Throttled(why, delay) => (why, *delay),
            RegistryError::Transient(why) => (why, Duration::ZERO),
            RegistryError::RateLimited(why) => {
                self.rate_limited += 1;
                (self.rate_limited < MAX_RATE_LIMITED && !self.is_mirror)
                    .then_some((why, RATE_LIMIT_PAUSE))?
            }
            RegistryError::Unauthorized(why) => {
                self.unauthorized += 1;
                (self.unauthorized < MAX_UNAUTHORIZED).then_some((why, Duration::ZERO))?
            }
        };
        Some((why, self.pauses.next()?.max(least)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses(is_mirror: bool, error: &RegistryError) -> Vec<Duration> {
        let mut retries = Retries::new(is_mirror);
        std::iter::from_fn(|| retries.next(error).map(|(_, pause)| pause)).collect()
    }

    #[test]
    fn each_kind_of_error_has_its_number_of_retries() {
        for (error, origin, mirror) in [
            (RegistryError::Transient(String::new()), 5, 1),
            (RegistryError::Unauthorized(String::new()), 2, 1),
            (RegistryError::Throttled(String::new(), Duration::from_secs(1)), 5, 1),
            (RegistryError::Throttled(String::new(), Duration::from_secs(30)), 5, 0),
            (RegistryError::RateLimited(String::new()), 2, 0),
            (RegistryError::Permanent(String::new()), 0, 0),
            (RegistryError::Local(String::new()), 0, 0),
        ] {
            assert_eq!(
                (pauses(false, &error).len(), pauses(true, &error).len()),
                (origin, mirror),
                "{error:?}"
            );
        }
    }

    #[test]
    fn retry_after_is_honoured_up_to_a_minute() {
        for (asked, retries) in [(15, 5), (60, 5), (61, 0), (u64::MAX, 0)] {
            let error = RegistryError::Throttled(String::new(), Duration::from_secs(asked));
            assert_eq!(pauses(false, &error), vec![Duration::from_secs(asked); retries]);
        }
    }
}
