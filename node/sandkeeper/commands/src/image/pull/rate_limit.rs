//! Waits out the rate limits of registries. All copies from one registry pause together.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::note;
use sandkeeper_registry::RegistryError;
use tokio::time::{Instant, sleep_until};

/// The pauses if a registry does not say how long its limit lasts.
const FIRST_PAUSE: Duration = Duration::from_secs(15);
const LONGEST_PAUSE: Duration = Duration::from_mins(15);

pub(super) struct RateLimits {
    longest_wait: Duration,
    by_host: Mutex<HashMap<String, Limit>>,
}

struct Limit {
    /// When it began. A success ends it.
    since: Instant,
    retry_at: Instant,
    /// It lasts too long, so the remaining images fail without a request.
    has_given_up: Option<String>,
}

impl RateLimits {
    pub(super) fn new(longest_wait: Duration) -> Self {
        Self { longest_wait, by_host: Mutex::default() }
    }

    /// Waits until `host` may be asked again. Fails if the command has given up on it.
    pub(super) async fn wait(&self, host: &str) -> Result<(), RegistryError> {
        let retry_at = match self.by_host.lock().get(host) {
            Some(Limit { has_given_up: Some(why), .. }) => return Err(RegistryError::Permanent(why.clone())),
            Some(limit) => limit.retry_at,
            None => return Ok(()),
        };
        sleep_until(retry_at).await;
        Ok(())
    }

    pub(super) fn note_success(&self, host: &str) {
        let mut by_host = self.by_host.lock();
        // A copy that began before the limit proves nothing.
        if by_host
            .get(host)
            .is_some_and(|limit| limit.has_given_up.is_none() && limit.retry_at <= Instant::now())
        {
            by_host.remove(host);
        }
    }

    /// Records `error` if it is a rate limit, and returns any other.
    pub(super) fn note_error(&self, host: &str, error: RegistryError) -> Result<(), RegistryError> {
        let (why, asked) = match error {
            RegistryError::Throttled(why, delay) => (why, Some(delay.max(Duration::from_secs(1)))),
            RegistryError::RateLimited(why) => (why, None),
            other => return Err(other),
        };
        let now = Instant::now();
        let mut by_host = self.by_host.lock();
        let limit =
            by_host.entry(host.to_owned()).or_insert(Limit { since: now, retry_at: now, has_given_up: None });
        if limit.retry_at > now {
            return Ok(());
        }
        let lasted = now - limit.since;
        let pause = asked.unwrap_or(lasted.clamp(FIRST_PAUSE, LONGEST_PAUSE));
        match now.checked_add(pause).filter(|_| lasted.saturating_add(pause) <= self.longest_wait) {
            Some(retry_at) => {
                limit.retry_at = retry_at;
                note(format!("Waiting {} for a rate limit: {why}", human::duration(pause)));
            }
            None => limit.has_given_up = Some(format!("{why}; the limit outlasts --rate-limit-wait")),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_limit_pauses_its_registry_until_it_lasts_too_long() {
        let limits = RateLimits::new(Duration::from_hours(1));
        let throttled = || RegistryError::Throttled("slow down".to_owned(), Duration::from_mins(40));
        let began = Instant::now();
        limits.note_error("a", throttled()).unwrap();
        limits.note_success("a");
        limits.wait("b").await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
        limits.wait("a").await.unwrap();
        assert_eq!(began.elapsed(), Duration::from_mins(40));

        limits.note_error("a", throttled()).unwrap();
        assert!(limits.wait("a").await.unwrap_err().to_string().contains("--rate-limit-wait"));
        assert!(limits.note_error("b", RegistryError::Permanent(String::new())).is_err());
    }
}
