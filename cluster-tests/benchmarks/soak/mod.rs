//! Leak test: creates and terminates many sandboxes on simulated agents, waits until their request IDs expire, and compares
//! the tables of every node with their initial sizes. Exits with 1 if a table or a process has grown.
//! With `--sustain`, it runs [life cycles at full speed](sustain) instead.

mod plain;
mod report;
mod sustain;
mod tables;

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use clap::builder::ArgPredicate;
use cluster_tests::{Cluster, ClusterOptions, open_files, peak_resident_bytes, resident_bytes, shell};
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use sandkeeper_client::Client;

use self::report::{Memory, Report, Round, Sample};
use self::tables::{Leftover, Tables, left_over, sum_of};
use crate::common::{create, progress_bar, simulated_agents, terminate, wait_for_agents, words};

/// The maximum slots per agent.
const MAX_SLOTS: u64 = 4096;
/// The polling interval for gauges.
const LOOK: Duration = Duration::from_millis(250);
/// A gauge that stays off its target for this long is stuck.
const STUCK: Duration = Duration::from_secs(60);
/// Memory has settled after this long without a decrease. It exceeds allocators' purge delays.
const SETTLED: Duration = Duration::from_secs(15);
/// A smaller decrease does not extend the wait.
const NOTICEABLE: u64 = 1024 * 1024;

/// Create and terminate many sandboxes on simulated agents and check for leaks
///
/// Prints each process's memory before, at the peak, and after everything has been pruned. Fails if a table does not
/// return to its initial size, or if a process keeps more memory than --keeps-at-most allows.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cargo measure soak --sandboxes 100000 --agents 50
  cargo measure soak --sustain 25m
  cargo measure soak --sustain 50s --request-retention 20")]
pub struct Args {
    /// Number of sandboxes per round
    #[arg(long, default_value_t = 100_000)]
    sandboxes: u64,
    /// Number of simulated agents, all in one process
    #[arg(long, default_value_t = 50)]
    agents: u64,
    /// Number of rounds. Memory that grows with each round is a leak
    #[arg(long, default_value_t = 1)]
    rounds: u32,
    /// Number of concurrent requests; 256 with --sustain
    #[arg(long, default_value_t = 128, default_value_if("sustain", ArgPredicate::IsPresent, "256"))]
    concurrency: usize,
    /// How long control nodes retain a request ID after its sandbox is removed, in seconds; 600 with --sustain
    #[arg(long, default_value_t = 10, default_value_if("sustain", ArgPredicate::IsPresent, "600"))]
    request_retention: u64,
    /// Allowed memory growth per process, in MiB, for bounded caches and the allocator
    #[arg(long, default_value_t = 192)]
    keeps_at_most: u64,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
    /// Run life cycles at full speed for this long, such as 25m, and report after each tenth of the retention
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(conflicts_with_all = ["sandboxes", "rounds", "keeps_at_most", "json"])]
    sustain: Option<Duration>,
    /// Use plain gRPC calls with request IDs and batches of creates, instead of the Rust client
    #[arg(long, requires = "sustain")]
    plain: bool,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    ensure!(
        args.sandboxes > 0 && args.agents > 0 && args.concurrency > 0 && args.rounds > 0,
        "the numbers of sandboxes, agents, rounds and concurrent requests must be at least 1"
    );
    if let Some(duration) = args.sustain {
        ensure!(
            !duration.is_zero() && args.request_retention > 0,
            "the duration and the retention must not be 0"
        );
        let mut soak = Soak::start(&args, MAX_SLOTS).await;
        return Box::pin(soak.sustain(&args, duration)).await.inspect_err(|_| soak.cluster.keep());
    }
    let slots = args.sandboxes.div_ceil(args.agents);
    ensure!(
        slots <= MAX_SLOTS,
        "{slots} sandboxes per agent exceed the limit of {MAX_SLOTS}; raise --agents"
    );
    let mut soak = Soak::start(&args, slots).await;
    let report = soak.run(&args).await.inspect_err(|_| soak.cluster.keep())?;
    let is_back = report.left_over.is_empty() && report.kept.is_empty();
    if !is_back {
        soak.cluster.keep();
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!("{}", report.memory_table());
        for Leftover { node, table, before, after } in &report.left_over {
            println!("LEAK: {table} of {node} was {before} and is {after}");
        }
        for kept in &report.kept {
            println!("LEAK: {kept}");
        }
    }
    ensure!(is_back, "a table or a process has grown");
    Ok(())
}

struct Soak {
    cluster: Cluster,
    bar: ProgressBar,
    /// Whether to print each step. False with JSON output.
    talks: bool,
}

impl Soak {
    async fn start(args: &Args, slots: u64) -> Self {
        let bar = progress_bar(args.sandboxes);
        let options = ClusterOptions {
            agents: 1,
            slots,
            election_ms: None,
            server_flags: words(&format!("--request-retention {}s", args.request_retention)),
            agent_flags: simulated_agents(args.agents),
            ..ClusterOptions::default()
        };
        let soak = Self { cluster: Cluster::start_with(options).await, bar, talks: !args.json };
        wait_for_agents(&soak.cluster, args.agents).await;
        soak
    }

    async fn run(&self, args: &Args) -> anyhow::Result<Report> {
        let client = self.cluster.client();
        let tables = self.tables().await?;
        let mut samples = vec![("before".to_owned(), self.samples())];
        self.say("the cluster is ready");
        let mut rounds = Vec::new();
        for number in 1..=args.rounds {
            rounds.push(self.round(&client, args, number, &mut samples).await?);
        }
        let left_over = left_over(&tables, &self.tables().await?);
        self.settle().await;
        samples.push(("settled".to_owned(), self.samples()));
        self.bar.finish_and_clear();
        let memory = self.processes().into_iter().enumerate().map(|(index, (process, pid))| Memory {
            process,
            samples: samples.iter().map(|(_, all)| all[index].clone()).collect(),
            peak_bytes: peak_resident_bytes(pid),
        });
        let memory: Vec<_> = memory.collect();
        Ok(Report {
            sandboxes: args.sandboxes,
            agents: args.agents,
            concurrency: args.concurrency,
            rounds,
            kept: memory.iter().filter_map(|memory| memory.kept(args.keeps_at_most)).collect(),
            memory,
            moments: samples.into_iter().map(|(moment, _)| moment).collect(),
            left_over,
        })
    }

    /// Creates and terminates all sandboxes.
    async fn round(
        &self,
        client: &Client,
        args: &Args,
        number: u32,
        samples: &mut Vec<(String, Vec<Sample>)>,
    ) -> anyhow::Result<Round> {
        let began = Instant::now();
        let ids = self.create_all(client, args, number).await?;
        let creates_per_second = per_second(args, began);
        self.say(&format!("all created, {creates_per_second:.0} per second"));
        let running = "sandkeeper_sandboxes{phase=\"RUNNING\"}";
        self.until("all sandboxes are running", |tables| tables.get(running) == Some(&args.sandboxes))
            .await?;
        samples.push((format!("{number}: run"), self.samples()));

        let began = Instant::now();
        self.terminate_all(client, args, ids).await?;
        let terminates_per_second = per_second(args, began);
        self.say(&format!("all terminated, {terminates_per_second:.0} per second"));
        let began = Instant::now();
        let sandboxes = |tables: &Tables| sum_of(tables, "sandkeeper_sandboxes{");
        self.until("all sandboxes are removed", |tables| sandboxes(tables) == 0).await?;
        let gone_after_seconds = began.elapsed().as_secs_f64();
        samples.push((format!("{number}: gone"), self.samples()));
        self.say(&format!("all removed after {gone_after_seconds:.1} s"));

        let began = Instant::now();
        let requests = |tables: &Tables| sum_of(tables, "sandkeeper_requests_remembered");
        match self.until("all request IDs have expired", |tables| requests(tables) == 0).await {
            Ok(()) => self.say("all request IDs have expired"),
            // The report lists the leftovers.
            Err(why) => self.say(&format!("{why:#}")),
        }
        samples.push((format!("{number}: forgotten"), self.samples()));
        let forgotten_after_seconds = began.elapsed().as_secs_f64();
        Ok(Round { creates_per_second, terminates_per_second, gone_after_seconds, forgotten_after_seconds })
    }

    fn say(&self, what: &str) {
        if self.talks {
            self.bar.suspend(|| println!("{what}"));
        }
        self.bar.set_message(what.to_owned());
    }

    async fn create_all(&self, client: &Client, args: &Args, round: u32) -> anyhow::Result<Vec<String>> {
        self.bar.reset();
        let creates = stream::iter(0..args.sandboxes).map(|index| async move {
            let id = create(client, shell(&format!("soak-{round}-{index}"), "sleep 600")).await?;
            self.bar.inc(1);
            anyhow::Ok(id)
        });
        creates.buffer_unordered(args.concurrency).try_collect().await
    }

    async fn terminate_all(&self, client: &Client, args: &Args, ids: Vec<String>) -> anyhow::Result<()> {
        self.bar.reset();
        let terminates = stream::iter(ids).map(|id| async move {
            terminate(client, &id).await?;
            self.bar.inc(1);
            Ok::<_, anyhow::Error>(())
        });
        terminates.buffer_unordered(args.concurrency).try_collect().await
    }

    /// The tables of every node.
    async fn tables(&self) -> anyhow::Result<Vec<(String, Tables)>> {
        let mut found = Vec::new();
        for node in &self.cluster.nodes {
            found.push((node.name.clone(), tables::of(&node.name, &node.http).await?));
        }
        Ok(found)
    }

    /// Waits until the condition holds on every node. Gives up after [`STUCK`] without a change.
    async fn until(&self, what: &str, holds: impl Fn(&Tables) -> bool) -> anyhow::Result<()> {
        let mut last = Vec::new();
        let mut moved = Instant::now();
        loop {
            let now = self.tables().await?;
            if now.iter().all(|(_, tables)| holds(tables)) {
                return Ok(());
            }
            if now != last {
                (last, moved) = (now, Instant::now());
            } else if moved.elapsed() > STUCK {
                bail!("stalled while waiting until {what}: {now:#?}");
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Waits until no process releases more memory. Allocators take a few seconds.
    async fn settle(&self) {
        self.bar.set_message("waiting for memory use to settle");
        let resident = || self.samples().iter().map(|sample| sample.resident_bytes).sum::<u64>();
        let (mut least, mut since) = (resident(), Instant::now());
        while since.elapsed() < SETTLED {
            tokio::time::sleep(LOOK).await;
            let now = resident();
            if now + NOTICEABLE < least {
                (least, since) = (now, Instant::now());
            }
        }
    }

    /// Every process and its id, always in the same order.
    fn processes(&self) -> Vec<(String, u32)> {
        let nodes = self.cluster.nodes.iter().map(|node| (&node.name, &node.process));
        let agents = self.cluster.agents.iter().map(|agent| (&agent.name, &agent.process));
        nodes
            .chain(agents)
            .filter_map(|(name, process)| Some((name.clone(), process.as_ref()?.pid())))
            .collect()
    }

    fn samples(&self) -> Vec<Sample> {
        let sample = |(_, pid)| Sample { resident_bytes: resident_bytes(pid), open_files: open_files(pid) };
        self.processes().into_iter().map(sample).collect()
    }
}

fn per_second(args: &Args, began: Instant) -> f64 {
    args.sandboxes as f64 / began.elapsed().as_secs_f64()
}
