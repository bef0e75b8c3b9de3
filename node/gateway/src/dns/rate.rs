//! Limits the calls to the cluster that DNS queries cause.
//!
//! Queries are anonymous, but their calls count against the same `user_request_rate` as the gateway's other calls for the
//! namespace, such as E2B's commands.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_secs(1);
/// A tenth of a control node's default for `user_request_rate`.
const MAX_PER_NAMESPACE: usize = 100;
/// For all namespaces together. A query can name any namespace.
const MAX_TOTAL: usize = 1_000;

/// A refused lookup. [`LookupRate`] logs one of them in each period.
#[derive(Debug, thiserror::Error)]
#[error("too many DNS queries for names that are not cached")]
pub(super) struct RateExceeded;

/// Counts the lookups of the current period.
#[derive(Default)]
pub(super) struct LookupRate(Mutex<Period>);

#[derive(Default)]
struct Period {
    ends: Option<Instant>,
    total: usize,
    by_namespace: HashMap<String, usize>,
    has_warned: bool,
}

impl LookupRate {
    /// Counts a lookup, unless it would exceed a limit.
    pub(super) fn admit(&self, namespace: &str) -> Result<(), RateExceeded> {
        let now = Instant::now();
        let mut period = self.0.lock();
        if period.ends.is_none_or(|ends| ends <= now) {
            *period = Period { ends: Some(now + PERIOD), ..Period::default() };
        }
        let count = period.by_namespace.get(namespace).copied().unwrap_or_default();
        if count >= MAX_PER_NAMESPACE || period.total >= MAX_TOTAL {
            if !period.has_warned {
                period.has_warned = true;
                tracing::warn!(namespace, "{RateExceeded}; further ones get SERVFAIL for up to a second");
            }
            return Err(RateExceeded);
        }
        period.by_namespace.insert(namespace.to_owned(), count + 1);
        period.total += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lookups_are_limited_for_each_namespace_and_in_total() {
        let rate = LookupRate::default();
        for _ in 0..2 {
            assert_eq!((0..2 * MAX_TOTAL).filter(|_| rate.admit("busy").is_ok()).count(), MAX_PER_NAMESPACE);
            let others =
                (0..2 * MAX_TOTAL).filter(|index| rate.admit(&format!("other{index}")).is_ok()).count();
            assert_eq!(others, MAX_TOTAL - MAX_PER_NAMESPACE);
            assert!(rate.0.lock().by_namespace.len() <= MAX_TOTAL);
            tokio::time::advance(PERIOD).await;
        }
    }
}
