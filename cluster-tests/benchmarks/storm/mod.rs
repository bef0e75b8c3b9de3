//! Measures how fast many agents reconnect after losing their sessions at once, and the latency of creates meanwhile.

mod flood;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::{Cluster, ClusterOptions, Security, eventually_for, processor_time, scrape, shell};
use comfy_table::Table;
use nix::sys::signal::Signal;
use sandkeeper_client::Client;
use serde::Serialize;

use crate::common::{
    millis_since, new_table, print_report, rank, simulated_agents, terminate, wait_for_agents,
};

/// The pause between the client's creates.
const PAUSE: Duration = Duration::from_millis(20);
/// The time limit for paused agents to become LOST.
const STUCK: Duration = Duration::from_mins(5);

/// Disconnect many agents at once and measure how they reconnect
///
/// Kills the leader, restarts nodes, and pauses all agents until they are LOST. Prints the reconnection time, the number
/// of elections, the latency of creates and the nodes' CPU time.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  cargo measure storm\n  cargo measure storm --flood 512")]
pub struct Args {
    /// Number of simulated agents, all in one process
    #[arg(long, default_value_t = 1_000)]
    agents: u64,
    /// Instead, flood a secured cluster with creates from this many callers, and measure another user's latency
    #[arg(long, value_name = "CALLERS", conflicts_with = "agents")]
    flood: Option<usize>,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
}

/// The measurements of one storm.
#[derive(Debug, Serialize)]
struct Storm {
    what: &'static str,
    /// From the fault (or from resuming paused agents) until every running node has a session with every agent, and all
    /// agents are READY.
    back_after_seconds: f64,
    /// The increase of the term.
    elections: u64,
    creates: usize,
    median_millis: f64,
    p99_millis: f64,
    max_millis: f64,
    /// Total CPU time of the control nodes.
    cpu_seconds: f64,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    if let Some(callers) = args.flood {
        let report = flood::measure(&start(100, 4_096, Security::Secured).await, callers).await?;
        return print_report(args.json, &report, report.text());
    }
    let mut cluster = start(args.agents, 16, Security::Open).await;
    let mut storms = Vec::new();
    storms.push(measure(&mut cluster, args.agents, "idle for 5 s", Fault::Nothing).await?);
    let leader = cluster.wait_leader().await;
    storms.push(measure(&mut cluster, args.agents, "leader killed", Fault::Kill(leader)).await?);
    storms.push(measure(&mut cluster, args.agents, "old leader restarted", Fault::Start(leader)).await?);
    let follower = cluster.follower().await;
    cluster.kill_node(follower);
    storms.push(measure(&mut cluster, args.agents, "follower restarted", Fault::Start(follower)).await?);
    storms.push(measure(&mut cluster, args.agents, "agents paused until LOST", Fault::StopAgents).await?);
    print_report(args.json, &storms, table(&storms))
}

/// Starts three nodes and simulated agents, and waits until all agents are connected.
async fn start(agents: u64, slots: u64, security: Security) -> Cluster {
    let agent_flags = simulated_agents(agents);
    let options = ClusterOptions { agents: 1, slots, agent_flags, security, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    wait_for_agents(&cluster, agents).await;
    cluster
}

/// The fault to inject.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Nothing,
    Kill(usize),
    Start(usize),
    StopAgents,
}

/// Injects the fault, and polls until the cluster recovers.
async fn measure(
    cluster: &mut Cluster,
    agents: u64,
    what: &'static str,
    fault: Fault,
) -> anyhow::Result<Storm> {
    cluster.wait_identical().await;
    let client = cluster.client();
    let (over, term, cpu) = (Arc::new(AtomicBool::new(false)), term(&client).await?, cpu_seconds(cluster));
    let caller = tokio::spawn(create_again_and_again(client.clone(), Arc::clone(&over)));
    let mut began = Instant::now();
    match fault {
        Fault::Nothing => tokio::time::sleep(Duration::from_secs(5)).await,
        Fault::Kill(node) => {
            cluster.kill_node(node);
            cluster.wait_leader().await;
        }
        Fault::Start(node) => cluster.start_node(node),
        Fault::StopAgents => {
            let process = cluster.agents[0].process.as_ref().context("the agents are not running")?;
            process.signal(Signal::SIGSTOP);
            eventually_for(STUCK, "all agents are lost", || async {
                let metrics = scrape(&cluster.nodes[0].http).await?;
                let ready = metrics.get(r#"sandkeeper_agents{status="READY"}"#).copied().unwrap_or_default();
                if ready == 0.0 { Ok(()) } else { Err(format!("{ready} are READY")) }
            })
            .await;
            process.signal(Signal::SIGCONT);
            began = Instant::now();
        }
    }
    wait_for_agents(cluster, agents).await;
    let back_after_seconds = began.elapsed().as_secs_f64();
    over.store(true, Ordering::Relaxed);
    let mut millis = caller.await??;
    let ticks = cpu_seconds(cluster);
    Ok(Storm {
        what,
        back_after_seconds,
        elections: self::term(&client).await?.saturating_sub(term),
        creates: millis.len(),
        median_millis: rank(&mut millis, 0.5),
        p99_millis: rank(&mut millis, 0.99),
        max_millis: rank(&mut millis, 1.0),
        // A killed node's CPU time is lost, and a restarted node counts from zero.
        cpu_seconds: ticks
            .iter()
            .zip(&cpu)
            .map(|(now, before)| if now < before { *now } else { now - before })
            .sum(),
    })
}

/// Creates and terminates a sandbox repeatedly, and returns the milliseconds of each create. A create that is rejected
/// because no agent is READY counts until its rejection.
async fn create_again_and_again(client: Client, over: Arc<AtomicBool>) -> anyhow::Result<Vec<f64>> {
    let mut millis = Vec::new();
    while !over.load(Ordering::Relaxed) {
        let began = Instant::now();
        let created = client.create(shell(&format!("storm-{}", uuid::Uuid::new_v4()), "sleep 600")).await;
        millis.push(millis_since(began));
        match created {
            Ok(created) => {
                let sandbox = created.sandbox.context("the create response has no sandbox")?;
                terminate(&client, &sandbox.sandbox_id).await?;
            }
            Err(error) if error.code() == Some(sandkeeper_client::Code::ResourceExhausted) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(millis)
}

async fn term(client: &Client) -> anyhow::Result<u64> {
    Ok(client.status().await?.term)
}

/// The CPU time of each control node, or zero if it is not running.
fn cpu_seconds(cluster: &Cluster) -> Vec<f64> {
    let processes = cluster.nodes.iter().map(|node| node.process.as_ref());
    processes
        .map(|process| process.map_or(0.0, |process| processor_time(process.pid()).as_secs_f64()))
        .collect()
}

fn table(storms: &[Storm]) -> Table {
    let mut table = new_table([
        "",
        "reconnected after",
        "elections",
        "creates",
        "median",
        "p99",
        "max",
        "CPU of the nodes",
    ]);
    for storm in storms {
        table.add_row([
            storm.what.to_owned(),
            format!("{:.1} s", storm.back_after_seconds),
            storm.elections.to_string(),
            storm.creates.to_string(),
            format!("{:.0} ms", storm.median_millis),
            format!("{:.0} ms", storm.p99_millis),
            format!("{:.0} ms", storm.max_millis),
            format!("{:.1} s", storm.cpu_seconds),
        ]);
    }
    table
}
