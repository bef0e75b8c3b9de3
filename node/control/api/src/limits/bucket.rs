//! A token bucket that can go into debt, so that a batch larger than the bucket is admitted and paid for afterwards.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A full bucket holds the tokens of this long.
const BURST: Duration = Duration::from_secs(1);

pub(crate) struct Bucket {
    /// The time to earn one token. Zero is unlimited.
    interval: Duration,
    /// When the bucket will be full again.
    full_at: Mutex<Instant>,
}

impl Bucket {
    /// A full bucket that earns `per_second` tokens. 0 is unlimited.
    pub(crate) fn new(per_second: u32) -> Self {
        let interval = Duration::from_secs(1).checked_div(per_second).unwrap_or_default();
        Self { interval, full_at: Mutex::new(Instant::now()) }
    }

    /// Takes `tokens`, however many, if the bucket has at least one.
    ///
    /// # Errors
    /// The time until it has one.
    pub(crate) fn take(&self, tokens: u32) -> Result<(), Duration> {
        let now = Instant::now();
        let mut full_at = self.full_at.lock();
        let wait = (*full_at + self.interval).saturating_duration_since(now + BURST);
        if !wait.is_zero() {
            return Err(wait);
        }
        *full_at = now.max(*full_at) + self.interval * tokens;
        Ok(())
    }

    pub(crate) fn is_full(&self) -> bool {
        *self.full_at.lock() <= Instant::now()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_bucket_saves_one_second_and_repays_debt() {
        let bucket = Bucket::new(10);
        advance(Duration::from_secs(60)).await;
        assert_eq!((0..20).filter(|_| bucket.take(1).is_ok()).count(), 10);
        assert_eq!(bucket.take(0), Err(Duration::from_millis(100)));
        advance(Duration::from_millis(100)).await;
        assert_eq!(bucket.take(50), Ok(()));
        assert_eq!(bucket.take(1), Err(Duration::from_secs(5)));
        advance(Duration::from_secs(6)).await;
        assert!(bucket.is_full());
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_of_zero_is_unlimited() {
        let bucket = Bucket::new(0);
        assert!((0..10).all(|_| bucket.take(u32::MAX).is_ok()));
    }
}
