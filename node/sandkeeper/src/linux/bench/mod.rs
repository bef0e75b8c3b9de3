//! `sandkeeper bench`: measures throughput and latency.

mod failure;
mod local_cluster;
mod report;

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{Output, note, with_progress};
use sandkeeper_cli_base::parse;
use sandkeeper_client::Client;
use sandkeeper_load::{DEFAULT_BATCH, Found, Load, Row, Target, Work, connections};

use self::failure::failure;
use crate::linux::dev;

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
    sandkeeper bench --dev --secure --compare-open --work create --concurrency 64\n  \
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
    /// Make a gRPC call for each write, instead of multiplexing concurrent writes
    #[arg(long)]
    plain_calls: bool,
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
    /// Secure the local cluster, and call it with TLS and a token
    #[arg(long, requires = "dev")]
    secure: bool,
    /// With --secure: also start an open cluster, measure the two in turns, and report the ratio of their throughputs
    #[arg(long, requires = "secure")]
    compare_open: bool,
}

/// A cluster that is measured, and its results so far.
struct Subject<'a> {
    target: Target,
    /// The cluster's processes, if the benchmark started them.
    local: Option<&'a mut dev::Cluster>,
    rows: Vec<Row>,
    /// The leaders that were killed.
    killed: Vec<String>,
}

/// Runs the benchmark and prints the results.
pub async fn run(args: BenchArgs, globals: Globals) -> Result<(), CliError> {
    let output = Output::new(globals.output);
    if !args.dev {
        return measure(&args, vec![Subject::new(&args, globals.with_context()?, None).await?], output).await;
    }
    // Handle signals from the start, so that the local clusters are always removed.
    let mut interrupt = Interrupt::listen()?;
    let mut clusters = Vec::new();
    let mut result = tokio::select! {
        measured = Box::pin(measure_local(&args, globals, &mut clusters, output)) => measured,
        _ = interrupt.received() => Err(CliError::Shown),
    };
    for cluster in &mut clusters {
        result = result.and(cluster.shut_down().await);
    }
    result
}

/// Starts the local clusters and measures them. The caller shuts `clusters` down.
async fn measure_local(
    args: &BenchArgs,
    globals: Globals,
    clusters: &mut Vec<dev::Cluster>,
    output: Output,
) -> Result<(), CliError> {
    for secure in args.compare_open.then_some(false).into_iter().chain([args.secure]) {
        clusters.push(dev::simulated(args.nodes, secure).await?);
    }
    let mut subjects = Vec::new();
    for cluster in clusters {
        let servers = cluster.layout().nodes.iter().map(|node| node.api.to_string()).collect();
        // The caller's own credentials belong to another cluster.
        let credentials = cluster.credentials();
        let globals = Globals { servers, credentials: credentials.unwrap_or_default(), ..globals.clone() };
        subjects.push(Subject::new(args, globals, Some(cluster)).await?);
    }
    measure(args, subjects, output).await
}

/// Measures the subjects in turns, and prints the results. Of two subjects, the first is open and the second secured.
async fn measure(args: &BenchArgs, mut subjects: Vec<Subject<'_>>, output: Output) -> Result<(), CliError> {
    let mut interrupt = Interrupt::listen()?;
    for round in 1..=args.rounds {
        for work in &args.work {
            for callers in &args.concurrency {
                let what =
                    format!("round {round} of {}: {} at concurrency {callers}", args.rounds, work.name());
                for subject in &mut subjects {
                    let found = subject.round(args, *work, *callers);
                    let found = interrupt.unless(Box::pin(with_progress(&what, found))).await;
                    // Clean up even if the round failed.
                    let clean_up = async { subject.target.clean_up().await.map_err(failure) };
                    interrupt
                        .unless(with_progress("terminating the benchmark's sandboxes", Box::pin(clean_up)))
                        .await?;
                    subject.record(*work, *callers, found?);
                }
            }
        }
    }
    let killed: Vec<_> = subjects.iter().flat_map(|subject| &subject.killed).map(String::as_str).collect();
    if !killed.is_empty() {
        note(format!("Leaders killed and restarted: {}", killed.join(", ")));
    }
    match subjects.as_slice() {
        [open, secured] => report::show_comparison(&open.rows, &secured.rows, output),
        subjects => subjects.iter().try_for_each(|subject| report::show(&subject.rows, output)),
    }
}

impl<'a> Subject<'a> {
    async fn new(
        args: &BenchArgs,
        globals: Globals,
        local: Option<&'a mut dev::Cluster>,
    ) -> Result<Self, CliError> {
        let context = Context::connect(globals).await?;
        context.identify().await?;
        let target = Target::new(clients(args, &context)?, context.namespace());
        let target = if args.plain_calls { target.with_plain_calls().map_err(failure)? } else { target };
        target.check().await.map_err(failure)?;
        Ok(Self { target, local, rows: Vec::new(), killed: Vec::new() })
    }

    async fn round(&mut self, args: &BenchArgs, work: Work, callers: u16) -> Result<Found, CliError> {
        let load = Load { callers, duration: args.duration, rate: args.rate };
        let running = Box::pin(work.run(&self.target, load, args.batch));
        match self.local.as_deref_mut() {
            None => running.await.map_err(failure),
            Some(cluster) if args.failover => {
                let failover = local_cluster::with_failover(cluster, running, args.duration / 2).await?;
                self.killed.push(failover.killed_leader);
                Ok(failover.found)
            }
            Some(cluster) => local_cluster::metered(cluster, running).await,
        }
    }

    fn record(&mut self, work: Work, callers: u16, found: Found) {
        match self.rows.iter_mut().find(|row| row.is(work.name(), callers)) {
            Some(row) => row.add(found),
            None => self.rows.push(Row::new(work.name(), callers, found)),
        }
    }
}

/// Enough clients for the highest concurrency. Each prefers a different server.
fn clients(args: &BenchArgs, context: &Context) -> Result<Vec<Client>, CliError> {
    let max_callers = args.concurrency.iter().copied().max().unwrap_or(1);
    let servers: Vec<String> = context.client.servers().map(str::to_owned).collect();
    let connections = connections(max_callers, servers.len());
    let rotated = |by: usize| {
        let by = by % servers.len().max(1);
        let mut servers = servers.clone();
        servers.rotate_left(by);
        context.client_of(servers)
    };
    (0..connections).map(rotated).collect()
}
