//! Measures failover: kills the leader with SIGKILL and times the next acknowledged create. The cluster recovers fully
//! between kills.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, ensure};
use cluster_tests::{Cluster, ClusterOptions, shell};
use comfy_table::Table;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use sandkeeper_client::Client;
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::common::{
    create, millis_since, new_table, print_report, progress_bar, rank, simulated_agents, terminate,
    wait_for_agents, words,
};

/// Slots for the creates that are timed.
const SPARE_SLOTS: u64 = 16;
/// Slots per writer. A terminated sandbox holds its slot briefly.
const WRITER_SLOTS: u64 = 64;
/// Creates in flight while the cluster is filled.
const CONCURRENCY: usize = 64;

/// Kill the leader repeatedly and measure the time to the next acknowledged create
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: cargo measure failover --kills 100 --writers 16")]
pub struct Args {
    /// Number of kills
    #[arg(long, default_value_t = 20)]
    kills: usize,
    /// Number of control nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Number of sandboxes that run throughout
    #[arg(long, default_value_t = 0)]
    sandboxes: u64,
    /// Number of clients that create and terminate sandboxes during each kill
    #[arg(long, default_value_t = 0)]
    writers: u64,
    /// Number of simulated agents, all in one process
    #[arg(long, default_value_t = 2)]
    agents: u64,
    /// Extra flags for the control nodes, as one string
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    server_flags: String,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
}

/// One kill.
#[derive(Clone, Debug, Serialize)]
struct Kill {
    number: usize,
    leader: String,
    /// The node that the client was connected to when the leader died.
    client_of: String,
    /// From just before the signal to the response.
    millis: f64,
    /// Sandboxes that the writers created and terminated around the kill.
    written: u64,
}

/// All kills.
#[derive(Debug, Serialize)]
struct Report {
    nodes: usize,
    sandboxes: u64,
    writers: u64,
    agents: u64,
    server_flags: String,
    kills: Vec<Kill>,
    min_millis: f64,
    median_millis: f64,
    p90_millis: f64,
    p99_millis: f64,
    max_millis: f64,
}

/// Clients that create and terminate continuously.
struct Writers {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<anyhow::Result<u64>>,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    ensure!(args.kills > 0, "--kills must be at least 1");
    ensure!(
        args.nodes >= 3,
        "--nodes must be at least 3: a smaller cluster loses its quorum with the leader"
    );
    ensure!(args.agents > 0, "--agents must be at least 1");
    let options = ClusterOptions {
        nodes: args.nodes,
        agents: 1,
        slots: (args.sandboxes + args.writers * WRITER_SLOTS).div_ceil(args.agents) + SPARE_SLOTS,
        election_ms: None,
        server_flags: words(&args.server_flags),
        agent_flags: simulated_agents(args.agents),
        ..ClusterOptions::default()
    };
    let bar = progress_bar(args.kills as u64);
    let mut cluster = Cluster::start_with(options).await;
    fill(&cluster, &args, &bar).await?;
    let mut kills = Vec::new();
    for number in 1..=args.kills {
        let kill = kill_leader(&mut cluster, &args, number, &bar).await?;
        if !args.json {
            let Kill { leader, client_of, millis, .. } = &kill;
            bar.suspend(|| {
                eprintln!("{number:>3}  {leader} killed, client connected to {client_of}: {millis:>7.1} ms");
            });
        }
        kills.push(kill);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let report = Report::new(&args, kills);
    print_report(args.json, &report, report.table())
}

/// Creates the sandboxes that run throughout.
async fn fill(cluster: &Cluster, args: &Args, bar: &ProgressBar) -> anyhow::Result<()> {
    cluster.wait_ready().await;
    wait_for_agents(cluster, args.agents).await;
    bar.set_message(format!("creating {} sandboxes", args.sandboxes));
    let client = &cluster.client();
    let creates = stream::iter(0..args.sandboxes)
        .map(|index| async move { client.create(shell(&format!("stays-{index}"), "sleep 600")).await });
    creates.buffer_unordered(CONCURRENCY).try_collect::<Vec<_>>().await?;
    Ok(())
}

async fn kill_leader(
    cluster: &mut Cluster,
    args: &Args,
    number: usize,
    bar: &ProgressBar,
) -> anyhow::Result<Kill> {
    bar.set_message("waiting for the cluster to recover");
    cluster.wait_ready().await;
    wait_for_agents(cluster, args.agents).await;
    cluster.wait_identical().await;
    let leader = cluster.wait_leader().await;
    // A new client connects to the leader or to a follower, alternately.
    let count = cluster.nodes.len();
    let order: Vec<usize> = (0..count).map(|index| (leader + number + index) % count).collect();
    let client = cluster.client_of(&order);
    create_and_terminate(&client, format!("before-{number}")).await.context("before the kill")?;
    let writers = Writers::start(cluster, args.writers, number).await?;
    bar.set_message(format!("killing {}", cluster.nodes[leader].name));
    let began = Instant::now();
    cluster.kill_node(leader);
    let name = format!("after-{number}");
    let id = create(&client, shell(&name, "sleep 600")).await.context("after the kill")?;
    let millis = millis_since(began);
    terminate(&client, &id).await?;
    let written = writers.stop().await?;
    cluster.start_node(leader);
    Ok(Kill {
        number,
        leader: cluster.nodes[leader].name.clone(),
        client_of: cluster.nodes[order[0]].name.clone(),
        millis,
        written,
    })
}

impl Writers {
    /// Returns when each writer has written once.
    async fn start(cluster: &Cluster, count: u64, kill: usize) -> anyhow::Result<Self> {
        let (stop, wrote) = (Arc::new(AtomicBool::new(false)), Arc::new(Semaphore::new(0)));
        let mut tasks = JoinSet::new();
        for writer in 0..count {
            let (client, stop, wrote) = (cluster.client(), Arc::clone(&stop), Arc::clone(&wrote));
            tasks.spawn(async move {
                let mut written = 0;
                while !stop.load(Ordering::Relaxed) {
                    create_and_terminate(&client, format!("load-{kill}-{writer}-{written}")).await?;
                    written += 1;
                    if written == 1 {
                        wrote.add_permits(1);
                    }
                }
                Ok(written)
            });
        }
        let mut writers = Self { stop, tasks };
        let all = u32::try_from(count).context("--writers is too high")?;
        tokio::select! {
            permits = wrote.acquire_many(all) => drop(permits?),
            // A writer that exits early has failed.
            Some(ended) = writers.tasks.join_next() => {
                ended??;
            }
        }
        Ok(writers)
    }

    /// Stops the writers, and returns their write count.
    async fn stop(mut self) -> anyhow::Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let mut written = 0;
        while let Some(ended) = self.tasks.join_next().await {
            written += ended?.context("a writer failed")?;
        }
        Ok(written)
    }
}

async fn create_and_terminate(client: &Client, name: String) -> anyhow::Result<()> {
    let id = create(client, shell(&name, "sleep 600")).await?;
    terminate(client, &id).await
}

impl Report {
    fn new(args: &Args, kills: Vec<Kill>) -> Self {
        let mut times: Vec<f64> = kills.iter().map(|kill| kill.millis).collect();
        Self {
            nodes: args.nodes,
            sandboxes: args.sandboxes,
            writers: args.writers,
            agents: args.agents,
            server_flags: args.server_flags.clone(),
            min_millis: rank(&mut times, 0.0),
            median_millis: rank(&mut times, 0.5),
            p90_millis: rank(&mut times, 0.9),
            p99_millis: rank(&mut times, 0.99),
            max_millis: rank(&mut times, 1.0),
            kills,
        }
    }

    fn table(&self) -> Table {
        let mut table = new_table(["leader kills", "min", "median", "p90", "p99", "max"]);
        let text = |millis: f64| format!("{millis:.0} ms");
        table.add_row([
            self.kills.len().to_string(),
            text(self.min_millis),
            text(self.median_millis),
            text(self.p90_millis),
            text(self.p99_millis),
            text(self.max_millis),
        ]);
        table
    }
}
