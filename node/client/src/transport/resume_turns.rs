//! Paces the resumes of tasks. Each needs two new connections, and a node or an agent that gets more handshakes than it
//! can finish in time spends all its time on those that were abandoned.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

const TURNS: usize = 32;
/// How many turns are never withheld.
const FEWEST_TURNS: usize = 4;
/// An attempt that takes longer may be waiting for its agent, and must not hold up the others.
const LONGEST_TURN: Duration = Duration::from_secs(1);
/// An attempt that ends after this time is a sign of overload. A handshake times out a little later.
const SLOW: Duration = Duration::from_millis(1_500);
/// Each slow attempt withholds a turn for a random part of this time, so that the turns return one by one.
const LONGEST_WITHHOLDING: Duration = Duration::from_secs(30);

/// The turns of a client and its clones.
#[derive(Debug)]
pub(crate) struct ResumeTurns {
    /// Attempts wait here, so that a withholding overtakes them.
    queue: Mutex<()>,
    free: Arc<Semaphore>,
    withholdings: Arc<Semaphore>,
}

/// Permits one attempt.
pub(crate) struct Turn<'a> {
    turns: &'a ResumeTurns,
    permit: Option<SemaphorePermit<'a>>,
}

impl ResumeTurns {
    pub(crate) fn new() -> Self {
        Self {
            queue: Mutex::new(()),
            free: Arc::new(Semaphore::new(TURNS)),
            withholdings: Arc::new(Semaphore::new(TURNS - FEWEST_TURNS)),
        }
    }

    /// Waits for a turn. The caller bounds the wait.
    pub(crate) async fn take(&self) -> Turn<'_> {
        let _first = self.queue.lock().await;
        Turn { turns: self, permit: self.free.acquire().await.ok() }
    }

    fn withhold_one(&self) {
        let Ok(withholding) = Arc::clone(&self.withholdings).try_acquire_owned() else { return };
        let free = Arc::clone(&self.free);
        let until = Instant::now() + LONGEST_WITHHOLDING.mul_f64(rand::random());
        tokio::spawn(async move {
            let _held = (withholding, timeout_at(until, free.acquire()).await);
            sleep_until(until).await;
        });
    }
}

impl Turn<'_> {
    pub(crate) async fn run<T>(self, attempt: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let mut attempt = pin!(attempt);
        if let Ok(result) = timeout(LONGEST_TURN, &mut attempt).await {
            return result;
        }
        drop(self.permit);
        let result = attempt.await;
        if began.elapsed() >= SLOW {
            self.turns.withhold_one();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;
    use sandkeeper_transport::replay::RESUME_WITHIN;
    use tokio::time::sleep;

    use super::*;
    use crate::transport::connections::CONNECT_TIMEOUT;

    #[tokio::test(start_paused = true)]
    async fn an_overloaded_server_resumes_every_task_and_the_turns_return() {
        // It makes 16 handshakes a second, in order, even if their callers have left.
        let turns = ResumeTurns::new();
        let busy_until = Cell::new(Instant::now());
        let handshake = async || {
            busy_until.set(busy_until.get().max(Instant::now()) + Duration::from_secs(1) / 16);
            timeout(CONNECT_TIMEOUT, sleep_until(busy_until.get())).await
        };
        let resume = async |_| while turns.take().await.run(handshake()).await.is_err() {};
        timeout(RESUME_WITHIN, join_all((0..1_000).map(resume))).await.unwrap();
        sleep(LONGEST_WITHHOLDING + LONGEST_TURN).await;
        assert_eq!(turns.free.available_permits(), TURNS);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_that_wait_for_an_agent_give_up_their_turns() {
        let turns = ResumeTurns::new();
        let began = Instant::now();
        let wait = async |_| turns.take().await.run(sleep(RESUME_WITHIN)).await;
        join_all((0..10 * TURNS).map(wait)).await;
        assert!(began.elapsed() < RESUME_WITHIN + 10 * LONGEST_TURN);
    }
}
