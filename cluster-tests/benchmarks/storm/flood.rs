//! Measures the create latency of one user while another floods the cluster with creates.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::{Cluster, Raw, shell};
use sandkeeper_client::{Client, Code, v1};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::common::{create, millis_since, new_table, rank, terminate};

/// Quiet and flooded phases alternate this many times.
const ROUNDS: u32 = 5;
const PHASE: Duration = Duration::from_secs(4);
/// Between two creates of the measured user.
const PAUSE: Duration = Duration::from_millis(5);
/// Between phases, so that the flood's sandboxes have started and its allowance is full again.
const SETTLE: Duration = Duration::from_secs(1);
/// The flood opens a connection for this many callers.
const CALLERS_PER_CONNECTION: usize = 128;

#[derive(Debug, Serialize)]
pub struct Report {
    quiet: Latency,
    flooded: Latency,
    p99_ratio: f64,
    flood_created_per_second: f64,
    flood_rejected_per_second: f64,
}

#[derive(Debug, Serialize)]
struct Latency {
    creates: usize,
    median_millis: f64,
    p99_millis: f64,
}

impl Latency {
    fn of(mut millis: Vec<f64>) -> Self {
        Self {
            creates: millis.len(),
            median_millis: rank(&mut millis, 0.5),
            p99_millis: rank(&mut millis, 0.99),
        }
    }
}

#[derive(Default)]
struct Counts {
    created: AtomicU64,
    rejected: AtomicU64,
}

/// Floods all nodes of a secured cluster from `callers` callers.
pub async fn measure(cluster: &Cluster, callers: usize) -> anyhow::Result<Report> {
    let user = cluster.client_with_token(&cluster.create_token("calm", v1::Role::User, "calm").await);
    let token = cluster.create_token("noisy", v1::Role::User, "noisy").await;
    let connections: Vec<_> = (0..callers.div_ceil(CALLERS_PER_CONNECTION))
        .map(|number| cluster.api_with_token(number % cluster.nodes.len(), &token).raw())
        .collect();
    let (mut quiet, mut flooded, counts) = (Vec::new(), Vec::new(), Arc::<Counts>::default());
    for _ in 0..ROUNDS {
        sleep(SETTLE).await;
        quiet.extend(time_creates(&user).await?);
        let mut flood = JoinSet::new();
        for connection in connections.iter().cycle().take(callers) {
            flood.spawn(create_without_pause(connection.clone(), Arc::clone(&counts)));
        }
        tokio::select! {
            millis = time_creates(&user) => flooded.extend(millis?),
            Some(failed) = flood.join_next() => return Err(failed?).context("a create of the flood failed"),
        }
    }
    let (quiet, flooded) = (Latency::of(quiet), Latency::of(flooded));
    let rate = |count: &AtomicU64| count.load(Ordering::Relaxed) as f64 / (PHASE * ROUNDS).as_secs_f64();
    Ok(Report {
        p99_ratio: flooded.p99_millis / quiet.p99_millis,
        quiet,
        flooded,
        flood_created_per_second: rate(&counts.created),
        flood_rejected_per_second: rate(&counts.rejected),
    })
}

fn request() -> v1::CreateSandboxRequest {
    shell(&format!("s-{}", uuid::Uuid::new_v4()), "sleep 600")
}

/// Creates and terminates sandboxes for one phase. Returns the milliseconds of each create.
async fn time_creates(client: &Client) -> anyhow::Result<Vec<f64>> {
    let (end, mut millis) = (Instant::now() + PHASE, Vec::new());
    while Instant::now() < end {
        let began = Instant::now();
        let id = create(client, request()).await?;
        millis.push(millis_since(began));
        terminate(client, &id).await?;
        sleep(PAUSE).await;
    }
    Ok(millis)
}

/// Ignores retry hints. Returns the first error that is not a rejection by a limit.
async fn create_without_pause(connection: Raw, counts: Arc<Counts>) -> tonic::Status {
    loop {
        let count = match connection.sandboxes().create_sandbox(request()).await {
            Ok(_) => &counts.created,
            Err(status) if status.code() == Code::ResourceExhausted => &counts.rejected,
            Err(status) => return status,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

impl Report {
    pub fn text(&self) -> String {
        let mut table = new_table(["", "creates", "median", "p99"]);
        for (phase, latency) in [("quiet", &self.quiet), ("flooded", &self.flooded)] {
            let [median, p99] =
                [latency.median_millis, latency.p99_millis].map(|time| format!("{time:.2} ms"));
            table.add_row([phase.to_owned(), latency.creates.to_string(), median, p99]);
        }
        format!(
            "{table}\nThe flooded p99 is {:.1} times the quiet one. The flood had {:.0} creates admitted and {:.0} \
             rejected per second.",
            self.p99_ratio, self.flood_created_per_second, self.flood_rejected_per_second
        )
    }
}
