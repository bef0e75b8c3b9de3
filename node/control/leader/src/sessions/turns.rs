//! Keeps the recovery of agents from delaying other work. A new leader may have thousands of sessions, and thousands of
//! sandboxes may return together.
//!
//! | queue | a turn covers | limit |
//! | --- | --- | --- |
//! | registrations | one command | [`TURNS`] at once |
//! | ordinary | an inventory | [`TURNS`] at once, and a rate that leaves most of the thread free |
//! | urgent | an inventory, for an agent that somebody waits for | [`TURNS`] at once |
//! | reports | reports that follow from an inventory | [`REPORTS`] in flight to the decider |

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

/// The most concurrent turns of each queue. This many registrations fill a batch of the decider, and more would only queue
/// ahead of client commands.
const TURNS: usize = 64;
/// The time between ordinary turns, for each agent and for each of its sandboxes. It is a few times what a summary costs.
const PACE_PER_AGENT: Duration = Duration::from_micros(100);
const PACE_PER_SANDBOX: Duration = Duration::from_micros(5);
/// An agent with more sandboxes delays the next turn no longer.
const MAX_PACED_SANDBOXES: u64 = 20_000;
/// How far turns may run ahead of the pace, so that a few agents never wait.
const BURST: Duration = Duration::from_millis(5);
/// The most reports of one turn, and of all turns. Agents' commands overtake those of clients, which wait for this many.
pub(crate) const REPORTS_PER_TURN: usize = 128;
const REPORTS: usize = 3 * REPORTS_PER_TURN;
/// The most agents that wait for a turn. Each holds a session with its buffers, so further agents are asked to reconnect later.
const MAX_WAITING: usize = 20_000;
/// A turn ends after this time even if the agent has not responded.
pub(crate) const LONGEST_TURN: Duration = Duration::from_secs(2);
/// The range of the random reconnect delay, in milliseconds.
const RECONNECT_DELAY_MILLIS: std::ops::RangeInclusive<u32> = 1_000..=10_000;

/// The queues of turns. Each is FIFO, and a turn ends when its permit is dropped. Clones share them.
#[derive(Clone, Debug)]
pub struct Turns {
    registrations: Arc<Semaphore>,
    ordinary: Arc<Semaphore>,
    urgent: Arc<Semaphore>,
    reports: Arc<Semaphore>,
    /// When the next ordinary turn is due.
    due: Arc<Mutex<Option<Instant>>>,
    waiting: Arc<AtomicUsize>,
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            registrations: Arc::new(Semaphore::new(TURNS)),
            ordinary: Arc::new(Semaphore::new(TURNS)),
            urgent: Arc::new(Semaphore::new(TURNS)),
            reports: Arc::new(Semaphore::new(REPORTS)),
            due: Arc::default(),
            waiting: Arc::default(),
        }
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
    /// Waits for a turn to register.
    pub(crate) async fn take_for_registration(self) -> OwnedSemaphorePermit {
        let _waiting = self.count_waiting();
        acquire(&self.registrations, 1).await
    }

    fn count_waiting(&self) -> Waiting {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        Waiting(Arc::clone(&self.waiting))
    }

    /// Waits for the ordinary turn of an agent that holds this many sandboxes.
    pub(crate) async fn take(self, sandboxes: u64) -> OwnedSemaphorePermit {
        let _waiting = self.count_waiting();
        // The permit comes first, so that agents that leave the queue have reserved no time.
        let permit = acquire(&self.ordinary, 1).await;
        let delay =
            self.reserve(PACE_PER_AGENT + PACE_PER_SANDBOX * sandboxes.min(MAX_PACED_SANDBOXES) as u32);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        permit
    }

    /// Reserves time for a turn, and returns how long that must wait.
    fn reserve(&self, time: Duration) -> Duration {
        let now = Instant::now();
        let mut due = self.due.lock();
        let start = due.map_or(now, |due| due.max(now));
        *due = Some(start + time);
        (start - now).saturating_sub(BURST)
    }

    /// Waits for an urgent turn.
    pub(crate) async fn take_urgent(self) -> OwnedSemaphorePermit {
        acquire(&self.urgent, 1).await
    }

    /// Waits for a turn to submit `count` reports, at most [`REPORTS_PER_TURN`].
    pub(crate) async fn take_for_reports(self, count: usize) -> OwnedSemaphorePermit {
        acquire(&self.reports, count as u32).await
    }

    /// The number of waiting agents.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// A random reconnect delay in milliseconds, if the queue is full.
    pub fn come_back_in(&self) -> Option<u32> {
        (self.waiting() >= MAX_WAITING).then(|| rand::rng().random_range(RECONNECT_DELAY_MILLIS))
    }
}

async fn acquire(semaphore: &Arc<Semaphore>, permits: u32) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_many_owned(permits).await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turns_are_bounded_and_granted_in_order() {
        let turns = Turns::default();
        let mut taken = Vec::new();
        for _ in 0..TURNS {
            taken.push(turns.clone().take(0).await);
        }
        let mut first = Box::pin(turns.clone().take(0));
        let mut second = Box::pin(turns.clone().take(0));
        assert!(futures::poll!(&mut first).is_pending() && futures::poll!(&mut second).is_pending());
        assert_eq!(turns.waiting(), 2);
        assert!(futures::poll!(Box::pin(turns.clone().take_urgent())).is_ready(), "an urgent turn overtakes");
        assert!(futures::poll!(Box::pin(turns.clone().take_for_registration())).is_ready());
        sleep(BURST).await;
        taken.pop();
        assert!(futures::poll!(&mut second).is_pending(), "the first one is before it");
        assert!(futures::poll!(&mut first).is_ready());
        drop(second);
        assert_eq!(turns.waiting(), 0, "who goes away waits no more");
    }

    #[tokio::test(start_paused = true)]
    async fn ordinary_turns_are_paced_by_their_sandboxes() {
        let turns = Turns::default();
        let start = Instant::now();
        for _ in 0..3 {
            drop(turns.clone().take(200).await);
        }
        assert_eq!(start.elapsed(), Duration::ZERO, "a few agents never wait");
        for _ in 0..997 {
            drop(turns.clone().take(200).await);
        }
        let paced = (PACE_PER_AGENT + PACE_PER_SANDBOX * 200) * 1_000;
        assert!(start.elapsed().abs_diff(paced) < 2 * BURST, "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn agents_beyond_the_queue_limit_get_random_reconnect_delays() {
        let turns = Turns::default();
        assert_eq!(turns.come_back_in(), None);
        turns.waiting.store(MAX_WAITING, Ordering::Relaxed);
        let times: std::collections::BTreeSet<_> = (0..100).filter_map(|_| turns.come_back_in()).collect();
        assert!(
            times.len() > 50 && times.iter().all(|time| RECONNECT_DELAY_MILLIS.contains(time)),
            "{times:?}"
        );
    }
}
