//! Measures history lookups in a long event log, before and after a restart. Exits with 1 if a lookup exceeds the limit.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{Cluster, ClusterOptions, bytes_in, eventually_for, quantile, resident_bytes, shell};
use comfy_table::Table;
use futures::future::try_join_all;
use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;
use sandkeeper_client::{Client, v1};
use serde::Serialize;

use crate::common::{millis_since, new_table, simulated_agents, terminate};

/// Simulated agents, in one process.
const AGENTS: u64 = 20;
/// One in this many sandboxes is not terminated.
const ONE_STAYS: u64 = 40;
/// One in this many sandboxes reuses a name.
const ONE_AGAIN: u64 = 10;
/// The number of reused names.
const NAMES_AGAIN: u64 = 500;

/// Measure how long it takes to read the history of one sandbox, name or agent
///
/// Generates events with simulated agents, and then queries live and removed sandboxes, reused names and agents. Repeats
/// the queries after a restart. Fails if the query for one sandbox takes longer than --at-most-ms.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: cargo measure history --events 200000 --at-most-ms 1000")]
pub struct Args {
    /// Number of events to generate
    #[arg(long, default_value_t = 1_000_000)]
    events: u64,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 128)]
    concurrency: u64,
    /// Number of lookups of each kind
    #[arg(long, default_value_t = 500)]
    samples: usize,
    /// Time limit for the history of one sandbox, in milliseconds
    #[arg(long, default_value_t = 10.0)]
    at_most_ms: f64,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
}

/// The created sandboxes.
#[derive(Default)]
struct Created {
    live: Vec<v1::Sandbox>,
    gone: Vec<v1::Sandbox>,
}

/// The latency of one kind of lookup.
#[derive(Debug, Serialize)]
struct Measured {
    when: &'static str,
    whose: &'static str,
    events: f64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    /// Whether the time limit applies.
    bounded: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    events: u64,
    log_bytes: u64,
    index_bytes: u64,
    resident_bytes: u64,
    measured: Vec<Measured>,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    ensure!(
        args.events > 0 && args.concurrency > 0 && args.samples > 0,
        "--events, --concurrency and --samples must be at least 1"
    );
    let options = ClusterOptions {
        nodes: 1,
        agents: 1,
        slots: 4096,
        agent_flags: simulated_agents(AGENTS),
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start_with(options).await;
    let client = cluster.client();
    let made = make(&client, &args).await?;
    let mut measured = measure(&client, &made, &args, "running").await?;
    cluster.kill_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
    measured.extend(measure(&client, &made, &args, "restarted").await?);
    let status = client.status().await?;
    let node = &cluster.nodes[0];
    let pid = node.process.as_ref().context("the node is not running")?.pid();
    let report = Report {
        events: status.header.unwrap_or_default().revision,
        log_bytes: bytes_in(&node.data_dir.join("log")),
        index_bytes: bytes_in(&node.data_dir.join("index")),
        resident_bytes: resident_bytes(pid),
        measured,
    };
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!("{}", report.table());
        let per_event = |bytes: u64| bytes as f64 / report.events as f64;
        println!(
            "{} events; on disk: log {:.0} and index {:.1} bytes per event; resident {} MiB",
            report.events,
            per_event(report.log_bytes),
            per_event(report.index_bytes),
            report.resident_bytes >> 20
        );
    }
    let slow = report.measured.iter().any(|kind| kind.bounded && kind.max_ms > args.at_most_ms);
    ensure!(!slow, "the history of one sandbox took longer than {} ms", args.at_most_ms);
    Ok(())
}

/// Creates and terminates sandboxes until there are enough events.
async fn make(client: &Client, args: &Args) -> anyhow::Result<Created> {
    let (made, next, revision) = (Mutex::new(Created::default()), AtomicU64::new(0), AtomicU64::new(0));
    let caller = |_| async {
        while revision.load(Ordering::Relaxed) < args.events {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let name = if number.is_multiple_of(ONE_AGAIN) {
                format!("again-{}", number / ONE_AGAIN % NAMES_AGAIN)
            } else {
                format!("once-{number}")
            };
            let stays = number % ONE_STAYS == 1;
            let answer = client.create(shell(&name, "sleep 600")).await?;
            let sandbox = answer.sandbox.context("the create response has no sandbox")?;
            let at = answer.header.map_or(0, |header| header.revision);
            revision.fetch_max(at, Ordering::Relaxed);
            if number.is_multiple_of(20_000) && !args.json {
                eprintln!("{at} events");
            }
            if !stays {
                terminate(client, &sandbox.sandbox_id).await?;
            }
            let mut made = made.lock();
            if stays { &mut made.live } else { &mut made.gone }.push(sandbox);
        }
        Ok::<_, anyhow::Error>(())
    };
    try_join_all((0..args.concurrency).map(caller)).await?;
    eventually_for(Duration::from_secs(120), "terminated sandboxes are removed", || async {
        let request = v1::ListSandboxesRequest {
            phases: vec![v1::Phase::Terminating.into()],
            ..v1::ListSandboxesRequest::default()
        };
        let left = client.list_all(request).await.map_err(|error| error.to_string())?.sandboxes.len();
        if left == 0 { Ok(()) } else { Err(format!("{left} are left")) }
    })
    .await;
    Ok(made.into_inner())
}

async fn measure(
    client: &Client,
    made: &Created,
    args: &Args,
    when: &'static str,
) -> anyhow::Result<Vec<Measured>> {
    let id = |sandbox: &v1::Sandbox| v1::EventFilter {
        sandbox_id: sandbox.sandbox_id.clone(),
        ..v1::EventFilter::default()
    };
    let name = |sandbox: &v1::Sandbox| v1::EventFilter {
        namespace: sandbox.namespace.clone(),
        name: sandbox.name.clone(),
        ..v1::EventFilter::default()
    };
    let agent = |sandbox: &v1::Sandbox| v1::EventFilter {
        agent_id: sandbox.agent_id.clone(),
        ..v1::EventFilter::default()
    };
    let is_again = |sandbox: &&v1::Sandbox| sandbox.name.starts_with("again");
    let (live, gone): (Vec<_>, Vec<_>) = (made.live.iter().collect(), made.gone.iter().collect());
    let (again, once): (Vec<_>, Vec<_>) = gone.iter().copied().partition(is_again);
    let mut measured = Vec::new();
    let mut kind =
        async |whose, of: &[&v1::Sandbox], filter: &dyn Fn(&v1::Sandbox) -> v1::EventFilter, bounded| {
            let found = ask(client, of, filter, args.samples).await?;
            measured.push(found.measured(when, whose, bounded));
            Ok::<_, anyhow::Error>(())
        };
    kind("a live sandbox, by id", &live, &id, true).await?;
    kind("a removed sandbox, by id", &gone, &id, true).await?;
    kind("a live sandbox, by name", &live, &name, true).await?;
    kind("a removed sandbox, by name", &once, &name, true).await?;
    kind("a name used many times", &again, &name, false).await?;
    kind("an agent, its last 1,000", &live, &agent, false).await?;
    Ok(measured)
}

/// The sorted lookup times in milliseconds, and the mean number of events per lookup.
struct Asked {
    took: Vec<f64>,
    events: f64,
}

async fn ask(
    client: &Client,
    of: &[&v1::Sandbox],
    filter: &dyn Fn(&v1::Sandbox) -> v1::EventFilter,
    samples: usize,
) -> anyhow::Result<Asked> {
    let (mut took, mut events) = (Vec::new(), 0);
    for _ in 0..samples {
        let sandbox =
            of.choose(&mut rand::rng()).context("no sandbox of this kind exists; raise --events")?;
        let filter = filter(sandbox);
        let whole = filter.agent_id.is_empty();
        let local = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
        let request = v1::ListEventsRequest { filter: Some(filter), read: Some(local), ..Default::default() };
        let began = Instant::now();
        let answer = client.events(request).await?;
        took.push(millis_since(began));
        events += answer.events.len();
        let first = answer.events.first().map(v1::Event::r#type);
        let created = first == Some(v1::EventType::SandboxCreated);
        ensure!(!whole || (created && !answer.truncated), "the history of {} is incomplete", sandbox.name);
    }
    took.sort_by(f64::total_cmp);
    Ok(Asked { took, events: events as f64 / samples as f64 })
}

impl Asked {
    fn measured(&self, when: &'static str, whose: &'static str, bounded: bool) -> Measured {
        let [p50_ms, p99_ms, max_ms] = [0.5, 0.99, 1.0].map(|share| quantile(&self.took, share));
        Measured { when, whose, events: self.events, p50_ms, p99_ms, max_ms, bounded }
    }
}

impl Report {
    fn table(&self) -> Table {
        let mut table = new_table(["node", "history of", "events", "p50 ms", "p99 ms", "max ms"]);
        for Measured { when, whose, events, p50_ms, p99_ms, max_ms, .. } in &self.measured {
            let ms = |value: &f64| format!("{value:.2}");
            table.add_row([
                (*when).to_owned(),
                (*whose).to_owned(),
                format!("{events:.1}"),
                ms(p50_ms),
                ms(p99_ms),
                ms(max_ms),
            ]);
        }
        table
    }
}
