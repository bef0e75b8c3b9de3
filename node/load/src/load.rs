//! Callers, and what they measure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::cost::Cost;

/// Three significant digits: a precision of 0.1%.
const DIGITS: u8 = 3;

/// Callers per connection. HTTP/2 allows more, but a single task serves each connection.
const CALLERS_PER_CONNECTION: usize = 32;

/// The number of connections for `callers`: at least one per server.
pub fn connections(callers: u16, servers: usize) -> usize {
    usize::from(callers).div_ceil(CALLERS_PER_CONNECTION).max(servers)
}

/// The concurrency, rate and duration of a load.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of concurrent callers.
    pub callers: u16,
    /// How long the load runs.
    pub duration: Duration,
    /// Requests started per second whenever a caller is free (open loop). `None`: each caller sends its next request
    /// when it gets a response (closed loop).
    pub rate: Option<u32>,
}

/// The results of one round.
#[derive(Debug)]
pub struct Found {
    /// Completed operations. A batch counts its sandboxes.
    pub done: u64,
    /// How long it took.
    pub took: Duration,
    /// The request latencies in microseconds.
    pub latency: Histogram<u64>,
    /// Failed requests, by code.
    pub errors: BTreeMap<String, u64>,
    /// The cost of each process, if a [`crate::Meter`] was used.
    pub costs: Vec<Cost>,
}

impl Default for Found {
    fn default() -> Self {
        let latency = Histogram::new(DIGITS).expect("the precision is valid");
        Self { done: 0, took: Duration::ZERO, latency, errors: BTreeMap::new(), costs: Vec::new() }
    }
}

impl Found {
    /// Records a request that was scheduled for `began`. `result` is its number of operations, or its error code.
    ///
    /// # Panics
    /// If there is no memory for the histogram to grow.
    pub fn note(&mut self, began: Instant, result: Result<u64, String>) {
        match result {
            Ok(done) => {
                self.done += done;
                let micros = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
                self.latency.record(micros).expect("the histogram resizes automatically");
            }
            Err(code) => *self.errors.entry(code).or_default() += 1,
        }
    }

    /// Merges the results of `callers`.
    ///
    /// # Errors
    /// If one of them panicked.
    pub async fn gather(mut callers: JoinSet<Self>) -> Result<Self, JoinError> {
        let mut all = Self::default();
        while let Some(found) = callers.join_next().await {
            all.merge(&found?);
        }
        Ok(all)
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.done += other.done;
        self.latency += &other.latency;
        for (code, count) in &other.errors {
            *self.errors.entry(code.clone()).or_default() += count;
        }
    }
}

/// Schedules the start of each request.
#[derive(Debug)]
struct Schedule {
    start: Instant,
    end: Instant,
    rate: Option<u32>,
    taken: AtomicU64,
}

impl Schedule {
    /// The next request's scheduled start, or `None` at the end. In an open loop it may be in the past, and
    /// the delay counts as latency.
    async fn next(&self) -> Option<Instant> {
        let now = Instant::now();
        let due = match self.rate {
            None => now,
            Some(rate) => {
                let number = self.taken.fetch_add(1, Ordering::Relaxed);
                self.start + Duration::from_secs_f64(number as f64 / f64::from(rate))
            }
        };
        if due >= self.end || now >= self.end {
            return None;
        }
        if due <= now {
            return Some(due);
        }
        sleep_until(due).await;
        Some(due)
    }
}

impl Load {
    /// Runs `request` from all callers for the load's duration. It gets the caller's number and its scheduled start,
    /// and returns the number of operations completed or an error code.
    ///
    /// # Errors
    /// If `request` panics.
    pub async fn run<F, R>(&self, request: F) -> Result<Found, JoinError>
    where
        F: Fn(u16, Instant) -> R + Send + Sync + 'static,
        R: Future<Output = Result<u64, String>> + Send,
    {
        let start = Instant::now();
        let schedule =
            Schedule { start, end: start + self.duration, rate: self.rate, taken: AtomicU64::new(0) };
        let shared = Arc::new((request, schedule));
        let mut callers = JoinSet::new();
        for caller in 0..self.callers {
            let shared = Arc::clone(&shared);
            callers.spawn(async move {
                let (request, schedule) = &*shared;
                let mut found = Found::default();
                while let Some(due) = schedule.next().await {
                    found.note(due, request(caller, due).await);
                }
                found
            });
        }
        let mut found = Found::gather(callers).await?;
        found.took = start.elapsed();
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(rate: Option<u32>) -> Load {
        Load { callers: 2, duration: Duration::from_secs(1), rate }
    }

    #[test]
    fn every_server_has_a_connection_and_none_has_too_many_callers() {
        assert_eq!([1, 64, 97, 256].map(|callers| connections(callers, 3)), [3, 3, 4, 8]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_loop_measures_from_the_scheduled_start() {
        // The rate is 20 per second, but 2 callers that take 0.2 s complete only 10.
        let load = load(Some(20));
        let found = load.run(|_, _| async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            Ok(1)
        });
        let found = found.await.unwrap();
        assert!((10..=12).contains(&found.done), "{}", found.done);
        assert!(found.latency.max() >= 500_000, "{}", found.latency.max());
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_loop_measures_each_request_alone() {
        let load = load(None);
        let start = Instant::now();
        let found = load.run(move |caller, due| async move {
            tokio::time::sleep(Duration::from_millis(200)).await;
            if caller == 0 && due == start { Err("UNREACHABLE".to_owned()) } else { Ok(3) }
        });
        let found = found.await.unwrap();
        assert_eq!((found.done, found.latency.len()), (27, 9));
        assert!(found.latency.max() < 210_000, "{}", found.latency.max());
        assert_eq!(found.errors, [("UNREACHABLE".to_owned(), 1)].into());
    }
}
