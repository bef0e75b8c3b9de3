//! Measures how fast many agents reconnect after losing their sessions at once, and the latency of creates meanwhile.
//!
//! ```text
//! cargo run --release -p cluster-tests --features tools --bin storm
//! cargo run --release -p cluster-tests --features tools --bin storm -- --flood 512   # a flood of creates instead
//! ```
#![allow(clippy::print_stdout, reason = "the program prints a report")]

mod flood;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use cluster_tests::{Cluster, ClusterOptions, Security, by_id, eventually_for, scrape, shell};
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use nix::sys::signal::Signal;
use nix::unistd::{SysconfVar, sysconf};
use sandkeeper_client::{Client, v1};
use serde::Serialize;

/// The pause between the client's creates.
const PAUSE: Duration = Duration::from_millis(20);
/// The time limit for a storm.
const STUCK: Duration = Duration::from_mins(5);

/// Disconnect many agents at once and measure how they reconnect
#[derive(Debug, Parser)]
#[command(name = "storm")]
struct Args {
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

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(callers) = args.flood {
        let report = flood::measure(&start(100, 4_096, Security::Secured).await, callers).await?;
        println!("{}", if args.json { serde_json::to_string_pretty(&report)? } else { report.text() });
        return Ok(());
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
    if args.json {
        println!("{}", serde_json::to_string_pretty(&storms)?);
    } else {
        println!("{}", table(&storms));
    }
    Ok(())
}

/// Starts three nodes and simulated agents, and waits until all agents are connected.
async fn start(agents: u64, slots: u64, security: Security) -> Cluster {
    let agent_flags = format!("--runtime simulated --count {agents}").split(' ').map(Into::into).collect();
    let options = ClusterOptions { agents: 1, slots, agent_flags, security, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    whole(&cluster, agents).await;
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

/// Waits until every running node has a session with every agent, and sees all as READY.
async fn whole(cluster: &Cluster, agents: u64) {
    eventually_for(STUCK, "all agents have reconnected", || async {
        for index in cluster.running() {
            let metrics = scrape(&cluster.nodes[index].http).await?;
            let value = |name: &str| metrics.get(name).copied().unwrap_or_default() as u64;
            let found = (value("sandkeeper_agent_sessions"), value(r#"sandkeeper_agents{status="READY"}"#));
            if found != (agents, agents) {
                return Err(format!("n{index} has sessions with {}, and {} are READY", found.0, found.1));
            }
        }
        Ok(())
    })
    .await;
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
    whole(cluster, agents).await;
    let back_after_seconds = began.elapsed().as_secs_f64();
    over.store(true, Ordering::Relaxed);
    let mut millis = caller.await??;
    millis.sort_by(f64::total_cmp);
    let at = |share: f64| millis[((millis.len() - 1) as f64 * share) as usize];
    let ticks = cpu_seconds(cluster);
    Ok(Storm {
        what,
        back_after_seconds,
        elections: self::term(&client).await?.saturating_sub(term),
        creates: millis.len(),
        median_millis: at(0.5),
        p99_millis: at(0.99),
        max_millis: at(1.0),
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
        millis.push(began.elapsed().as_secs_f64() * 1_000.0);
        match created {
            Ok(created) => {
                let sandbox_id = created.sandbox.context("the create response has no sandbox")?.sandbox_id;
                let r#ref = Some(by_id(&sandbox_id));
                client.terminate(v1::TerminateSandboxRequest { r#ref, ..Default::default() }).await?;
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
    let ticks = sysconf(SysconfVar::CLK_TCK).ok().flatten().unwrap_or(100) as f64;
    let of = |pid: u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The name may contain spaces. utime and stime are the 12th and 13th fields after it.
        let rest = stat.rsplit_once(')').map(|(_, rest)| rest.to_owned()).unwrap_or_default();
        let fields = rest.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<f64>().ok());
        fields.sum::<f64>() / ticks
    };
    cluster.nodes.iter().map(|node| node.process.as_ref().map_or(0.0, |process| of(process.pid()))).collect()
}

fn table(storms: &[Storm]) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    table.set_header([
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
