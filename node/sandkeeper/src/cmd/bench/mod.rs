//! `sandkeeper bench`: measures throughput and latency.

mod local_cluster;
mod report;

use std::time::Duration;

use clap::Args;
use sandkeeper_client::Client;
use sandkeeper_load::{DEFAULT_BATCH, Load, LoadError, Row, Summary, Target, Work, connections};

use self::report::{costs, table};
use super::dev;
use crate::context::{Context, Globals};
use crate::error::CliError;
use crate::interrupt::Interrupt;
use crate::output::{Output, note, text, with_progress};
use crate::parse;

/// Measure a cluster's throughput and latency
///
/// The benchmark runs each workload at each concurrency level, in interleaved rounds. It reports the median round, and
/// the slowest and fastest.
///
/// Without --rate, each caller sends its next request when it gets a response (closed loop). With --rate, requests
/// start on a fixed schedule whenever a caller is free, and latency is measured from the scheduled time (open loop).
///
/// The benchmark terminates every sandbox that it creates. The cluster needs enough slots for the sandboxes that exist
/// at the end of a round. --dev starts a local cluster with simulated sandboxes and many slots.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper bench --dev\n  sandkeeper bench --dev --work batch,stream --concurrency 4 --rounds 5\n  \
    sandkeeper bench --dev --nodes 5 --failover --work create --concurrency 16\n  \
    sandkeeper bench --servers cn-1:7600,cn-2:7600 --work get --concurrency 64 --rate 5000 -o json"
)]
pub struct BenchArgs {
    /// Workloads to run
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [Work::Create, Work::Get])]
    work: Vec<Work>,
    /// Numbers of concurrent callers
    #[arg(long, value_delimiter = ',', value_name = "N", default_values_t = [1, 16, 64, 256], value_parser = clap::value_parser!(u16).range(1..=4096))]
    concurrency: Vec<u16>,
    /// Duration of each measurement
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse::duration)]
    duration: Duration,
    /// Number of rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Requests to start per second, regardless of responses [default: closed loop]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Sandboxes per batch
    #[arg(long, value_name = "N", default_value_t = DEFAULT_BATCH, value_parser = clap::value_parser!(u16).range(1..=1000))]
    batch: u16,
    /// Measure a temporary local cluster, and report the resource usage of each of its processes
    #[arg(long)]
    dev: bool,
    /// Number of control nodes in the local cluster
    #[arg(long, requires = "dev", value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=7))]
    nodes: u16,
    /// Kill the local cluster's leader in the middle of each round; MAX then shows how long callers waited for a new
    /// leader
    #[arg(long, requires = "dev")]
    failover: bool,
}

/// Runs the benchmark and prints the results.
pub async fn run(args: BenchArgs, globals: Globals) -> Result<(), CliError> {
    if !args.dev {
        let context = Context::new(globals)?;
        return measure(&args, &context, None).await;
    }
    // Handle signals from the start, so that the local cluster is always removed.
    let mut interrupt = Interrupt::listen()?;
    let mut cluster = interrupt.unless(dev::simulated(args.nodes, false)).await?;
    let servers: Vec<String> = cluster.layout().nodes.iter().map(|node| node.api.to_string()).collect();
    let measured = match Context::new(Globals { servers, ..globals }) {
        Ok(context) => tokio::select! {
            measured = measure(&args, &context, Some(&mut cluster)) => measured,
            _ = interrupt.received() => Err(CliError::Shown),
        },
        Err(error) => Err(error),
    };
    let stopped = cluster.shut_down().await;
    measured.and(stopped)
}

async fn measure(
    args: &BenchArgs,
    context: &Context,
    mut own: Option<&mut dev::Cluster>,
) -> Result<(), CliError> {
    let target = Target::new(clients(args, context)?, context.namespace());
    target.check().await?;
    let mut rows: Vec<Row> = Vec::new();
    let mut killed = Vec::new();
    let mut interrupt = Interrupt::listen()?;
    for round in 1..=args.rounds {
        for work in &args.work {
            for callers in &args.concurrency {
                let what =
                    format!("round {round} of {}: {} at concurrency {callers}", args.rounds, work.name());
                let load = Load { callers: *callers, duration: args.duration, rate: args.rate };
                let running = Box::pin(work.run(&target, load, args.batch));
                let measured = async {
                    match own.as_deref_mut() {
                        None => Ok(running.await?),
                        Some(cluster) if args.failover => {
                            let (found, leader) =
                                local_cluster::with_failover(cluster, running, args.duration / 2).await?;
                            killed.push(leader);
                            Ok(found)
                        }
                        Some(cluster) => local_cluster::metered(cluster, running).await,
                    }
                };
                let found = interrupt.unless(Box::pin(with_progress(&what, measured))).await;
                // Clean up even if the round failed.
                interrupt
                    .unless(with_progress("terminating the benchmark's sandboxes", target.clean_up()))
                    .await?;
                let found = found?;
                match rows.iter_mut().find(|row| row.is(work.name(), *callers)) {
                    Some(row) => row.add(found),
                    None => rows.push(Row::new(work.name(), *callers, found)),
                }
            }
        }
    }
    if !killed.is_empty() {
        note(format!("Leaders killed and restarted: {}", killed.join(", ")));
    }
    let summaries: Vec<_> = rows.iter().map(Row::summary).collect();
    show(&summaries, context.output)
}

impl From<LoadError> for CliError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Client(error) => Self::Client(error),
            LoadError::Rate => Self::Usage(error.to_string()),
            other => Self::Failed(other.into()),
        }
    }
}

fn show(rows: &[Summary], output: Output) -> Result<(), CliError> {
    if !output.is_table() {
        return output.value(&rows);
    }
    text(&table(rows))?;
    if let Some(costs) = costs(rows) {
        text(&format!("\n{costs}"))?;
    }
    if rows.iter().any(|row| !row.errors.is_empty()) {
        note("Some requests were refused or failed. Use -o json for counts by error code.");
    }
    Ok(())
}

/// Enough clients for the highest concurrency. Each prefers a different server.
fn clients(args: &BenchArgs, context: &Context) -> Result<Vec<Client>, CliError> {
    let most = args.concurrency.iter().copied().max().unwrap_or(1);
    let servers: Vec<String> = context.client.servers().map(str::to_owned).collect();
    let connections = connections(most, servers.len());
    let rotated = |by: usize| {
        let (mut servers, by) = (servers.clone(), by % servers.len().max(1));
        servers.rotate_left(by);
        context.client_of(servers)
    };
    (0..connections).map(rotated).collect()
}
