//! Slows down the connections that carry bulk data while the queue on this node's link grows.
//!
//! Raft, heartbeats and commands share that link with downloads and checkpoints, and TCP fills any queue. The node therefore
//! measures round trips, and the [`Governor`] turns them into a rate. Each [`Paced`] socket that wants more than its share of
//! the rate waits. Pausing a read closes TCP's receive window, so this also slows down senders, whatever they are.

mod governor;
mod socket;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::governor::{Governor, Probe};
pub use self::socket::Paced;

/// How far a lane may catch up after a late timer: on idle CPUs, and at most.
const BURST: Duration = Duration::from_millis(4);
const LONGEST_BURST: Duration = Duration::from_millis(100);
/// The longest wait of a socket, which stays below the timeouts of pings. Very many sockets can exceed the rate.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The rate that the sockets of a port share in each direction. Clones share it too.
#[derive(Clone, Default)]
pub struct Pacer(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// In bytes per second. 0: there is no limit.
    rate: AtomicU64,
    cpu_delay: Mutex<Duration>,
    incoming: Lane,
    outgoing: Lane,
    moved: Notify,
}

#[derive(Clone, Copy)]
enum Direction {
    Incoming,
    Outgoing,
}

#[derive(Default)]
struct Lane {
    /// Since the last call of [`Pacer::take_bytes`].
    bytes: AtomicU64,
    /// When the rate has paid for all of its bytes.
    paid_until: Mutex<Option<Instant>>,
}

impl Pacer {
    /// Sets the rate in bytes per second, or lifts the limit.
    pub fn limit(&self, rate: Option<u64>) {
        self.0.rate.store(rate.unwrap_or(0), Ordering::Relaxed);
    }

    /// Sets how late busy CPUs may wake a socket. It then catches up, or it would get only a part of the rate.
    pub fn expect_cpu_delay(&self, delay: Duration) {
        *self.0.cpu_delay.lock() = delay;
    }

    /// The current limit in bytes per second.
    pub fn rate(&self) -> Option<u64> {
        Some(self.0.rate.load(Ordering::Relaxed)).filter(|rate| *rate > 0)
    }

    /// The bytes of the busier direction since the last call.
    pub fn take_bytes(&self) -> u64 {
        let take = |lane: &Lane| lane.bytes.swap(0, Ordering::Relaxed);
        take(&self.0.incoming).max(take(&self.0.outgoing))
    }

    /// Returns when a socket has moved data since the last call.
    pub async fn moved(&self) {
        self.0.moved.notified().await;
    }

    /// Counts bytes. Under a limit, returns when they are paid for.
    fn charge(&self, direction: Direction, bytes: usize) -> Option<Instant> {
        let lane = match direction {
            Direction::Incoming => &self.0.incoming,
            Direction::Outgoing => &self.0.outgoing,
        };
        let earlier_bytes = lane.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if earlier_bytes == 0 {
            self.0.moved.notify_one();
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.rate()? as f64);
        let now = Instant::now();
        let burst = (*self.0.cpu_delay.lock()).clamp(BURST, LONGEST_BURST);
        let earliest = now.checked_sub(burst).unwrap_or(now);
        let mut paid_until = lane.paid_until.lock();
        *paid_until = Some((paid_until.unwrap_or(earliest).max(earliest) + cost).min(now + LONGEST_WAIT));
        *paid_until
    }
}
