//! What the compared systems have in common, so that one piece of code injects faults into all of them.

use std::time::Duration;

use anyhow::anyhow;
use cluster_tests::Process;
use tokio::time::{Instant, sleep_until, timeout};

/// The size of every cluster.
pub const NODES: usize = 3;
/// The timeout of one attempt.
pub const ATTEMPT: Duration = Duration::from_millis(250);
/// An outage that lasts longer fails the benchmark.
const TIMEOUT: Duration = Duration::from_mins(3);

/// A cluster of [`NODES`] processes.
pub trait System {
    /// A client of one node. It connects on first use and does not retry.
    type Client;

    /// A node's process, or `None` while it is down.
    fn process(&mut self, node: usize) -> &mut Option<Process>;

    /// Starts or restarts a node.
    fn launch(&mut self, node: usize);

    /// Waits until all nodes agree on a leader, and returns its index.
    async fn leader(&self) -> anyhow::Result<usize>;

    /// A new client.
    async fn connect(&self, node: usize) -> anyhow::Result<Self::Client>;

    /// Creates a record. Repeating the call is harmless.
    async fn write(client: &Self::Client, name: &str) -> anyhow::Result<()>;

    /// Reads an existing record, with the system's default consistency.
    async fn read(client: &Self::Client, name: &str) -> anyhow::Result<()>;
}

/// Repeats `attempt` until it succeeds within [`ATTEMPT`]. Attempts begin at least `interval` apart.
pub async fn retry<T>(
    interval: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let next = Instant::now() + interval;
        let error = match timeout(ATTEMPT, attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(_) => anyhow!("no response within {ATTEMPT:?}"),
        };
        if next > deadline {
            return Err(error.context(format!("no attempt succeeded within {TIMEOUT:?}")));
        }
        sleep_until(next).await;
    }
}
