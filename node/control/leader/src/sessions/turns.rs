//! Limits how many agents register at once. A new leader may have a thousand sessions; it registers them and reads their
//! inventories in turns, so that client commands and heartbeats get through.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rand::RngExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most concurrent turns. A turn is one command and one inventory. This many fill a batch of the decider, and more would
/// only queue ahead of client commands.
pub(crate) const TURNS: usize = 64;
/// The most agents that wait for a turn. Each holds a session with its buffers, so further agents are asked to reconnect later.
pub(crate) const MAX_WAITING: usize = 20_000;
/// A turn ends after this time even if the agent has not responded.
pub(crate) const LONGEST_TURN: Duration = Duration::from_secs(2);
/// The range of the random reconnect delay, in milliseconds.
const COME_BACK: std::ops::RangeInclusive<u32> = 1_000..=10_000;

/// The queue of turns. Clones share it.
#[derive(Clone, Debug)]
pub struct Turns {
    free: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
}

impl Default for Turns {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(TURNS)), waiting: Arc::default() }
    }
}

/// Counts a waiting agent until dropped.
struct Waiting(Arc<AtomicUsize>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Turns {
    /// Waits for a turn, in FIFO order. The turn ends when the permit is dropped.
    ///
    /// # Panics
    /// Never: the semaphore is not closed.
    pub(crate) async fn take(self) -> OwnedSemaphorePermit {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(self.waiting);
        self.free.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// The number of waiting agents.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// A random reconnect delay in milliseconds, if the queue is full.
    pub fn come_back_in(&self) -> Option<u32> {
        (self.waiting() >= MAX_WAITING).then(|| rand::rng().random_range(COME_BACK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn turns_are_bounded_and_granted_in_order() {
        let turns = Turns::default();
        let mut taken = Vec::new();
        for _ in 0..TURNS {
            taken.push(turns.clone().take().await);
        }
        let (mut first, mut second) = (Box::pin(turns.clone().take()), Box::pin(turns.clone().take()));
        assert!(futures::poll!(&mut first).is_pending() && futures::poll!(&mut second).is_pending());
        assert_eq!(turns.waiting(), 2);
        taken.pop();
        assert!(futures::poll!(&mut second).is_pending(), "the first one is before it");
        assert!(futures::poll!(&mut first).is_ready());
        drop(second);
        assert_eq!(turns.waiting(), 0, "who goes away waits no more");
    }

    #[tokio::test]
    async fn agents_beyond_the_queue_limit_get_random_reconnect_delays() {
        let turns = Turns::default();
        assert_eq!(turns.come_back_in(), None);
        turns.waiting.store(MAX_WAITING, Ordering::Relaxed);
        let times: std::collections::BTreeSet<_> = (0..100).filter_map(|_| turns.come_back_in()).collect();
        assert!(times.len() > 50 && times.iter().all(|time| COME_BACK.contains(time)), "{times:?}");
    }
}
