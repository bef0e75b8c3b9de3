//! Measures the servers' CPU time for each repeated operation, at a usual size and at ten times that.

mod dimensions;
mod operations;

use std::time::{Duration, Instant};

use anyhow::Context;
use clap::builder::PossibleValuesParser;
use cluster_tests::{AgentOptions, Cluster, ClusterOptions, Security, VolumeOptions};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use test_containerd::{Archive, BUSYBOX};

use self::dimensions::{DIMENSIONS, Dimension, EVERYWHERE};
use self::operations::{OWN_POOL, Operation, Rig};
use crate::common::{new_table, simulated_agents, words};

/// Concurrent calls while a dimension grows.
const CALLERS: usize = 32;
/// An operation is repeated this often, but for a time between [`SHORTEST`] and [`LONGEST`].
const REPEATS: u32 = 200;
const SHORTEST: Duration = Duration::from_millis(500);
const LONGEST: Duration = Duration::from_secs(2);
/// An idle second is the mean over this time, which covers the heartbeats of every stream.
const IDLE: Duration = Duration::from_secs(8);

/// Measure the servers' CPU time per operation at a usual size and at ten times that
///
/// Grows one dimension of a secured one-node cluster at a time. A ratio near 1 means that an operation's cost does not
/// depend on the size. Only the node and the agents count, not shims or workloads. Every dimension also measures an idle
/// second, a plain create and a scrape of the metrics.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Dimensions:
  sandboxes, mounts                  The sandboxes on one agent, without and with a disk
  images, blobs, volumes, templates  Those of one namespace
  jobs, waiting-disks                The jobs, or sandboxes with a disk, that wait for one slot
  streams, watches                   Open log streams, and watches of other namespaces
  namespaces                         Namespaces, each with a token, a quota and ten sandboxes

Examples:
  cargo measure growth
  cargo measure growth sandboxes mounts --containers")]
pub struct Args {
    /// What to grow [default: all, one after the other]
    #[arg(value_parser = PossibleValuesParser::new(DIMENSIONS.iter().map(|dimension| dimension.name)))]
    dimensions: Vec<String>,
    /// Scale both sizes by this percentage
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=1_000))]
    percent: u32,
    /// Use containers and real volumes instead of processes and simulated volumes. Needs root
    #[arg(long)]
    containers: bool,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let mut table = new_table(["Dimension", "Usual size", "Operation", "CPU µs", "At ten times", "Ratio"]);
    for dimension in DIMENSIONS {
        if args.dimensions.is_empty() || args.dimensions.iter().any(|name| name == dimension.name) {
            table.add_rows(Box::pin(rows(dimension, &args)).await.context(dimension.name)?);
        }
    }
    println!("{table}");
    Ok(())
}

/// Measures one dimension in a cluster of its own.
async fn rows(dimension: &Dimension, args: &Args) -> anyhow::Result<Vec<Vec<String>>> {
    let (name, usual) = (dimension.name, dimension.usual * args.percent / 100);
    let cluster = Cluster::start_with(options(dimension, args.containers)).await;
    if args.containers {
        cluster.import(&Archive::busybox()).await;
    }
    let rig = Rig::new(&cluster, if args.containers { BUSYBOX } else { "" }).await;
    let mut costs: Vec<_> =
        EVERYWHERE.iter().chain(dimension.operations).map(|one| (one, [0.0; 2])).collect();
    let mut idle = [0.0; 2];
    for (round, items) in [0..usual, usual..10 * usual].into_iter().enumerate() {
        eprintln!("{name}: growing to {}", items.end);
        let added = stream::iter(items).map(|_| (dimension.add)(&rig));
        added.buffer_unordered(CALLERS).try_collect::<()>().await?;
        tokio::time::sleep(dimension.settle).await;
        let before = cpu_time(&cluster)?;
        tokio::time::sleep(IDLE).await;
        idle[round] = cpu_time(&cluster)?.saturating_sub(before).div_duration_f64(IDLE) * 1e6;
        for ((what, operation), micros) in &mut costs {
            micros[round] = measure(&cluster, &rig, *operation).await.context(*what)?;
            eprintln!("{name}: {what}: {:.0} µs", micros[round]);
        }
    }
    if args.containers {
        cluster.terminate_all().await;
    }
    let costs = costs.into_iter().map(|((what, _), micros)| (*what, micros));
    let rows = [("one idle second", idle)].into_iter().chain(costs).map(|(what, [small, large])| {
        let figures = [format!("{small:.0}"), format!("{large:.0}"), format!("{:.1}", large / small)];
        [[name.to_owned(), usual.to_string(), what.to_owned()], figures].concat()
    });
    Ok(rows.collect())
}

/// One secured control node, simulated agents, and the dimension's own agent.
fn options(dimension: &Dimension, containers: bool) -> ClusterOptions {
    let own = dimension.agent.map(|(runtime, slots)| {
        let runtime = if containers { "oci" } else { runtime };
        let flags = format!(
            "--runtime={runtime} --slots={slots} --pool={OWN_POOL} --disk=16GiB --terminate-grace=1s"
        );
        AgentOptions { name: "own".to_owned(), flags: words(&flags) }
    });
    ClusterOptions {
        nodes: 1,
        agents: 1,
        slots: 4_096,
        agent_flags: simulated_agents(8),
        server_flags: words("--user-create-rate=0 --user-request-rate=0"),
        fleet: own.into_iter().collect(),
        volumes: Some(VolumeOptions::default()),
        security: Security::Secured,
        ..ClusterOptions::default()
    }
}

/// The mean CPU time of an operation, in microseconds.
async fn measure(cluster: &Cluster, rig: &Rig, operation: Operation) -> anyhow::Result<f64> {
    let (began, before, mut done) = (Instant::now(), cpu_time(cluster)?, 0);
    while began.elapsed() < if done < REPEATS { LONGEST } else { SHORTEST } {
        operation(rig).await?;
        done += 1;
    }
    Ok(cpu_time(cluster)?.saturating_sub(before).as_secs_f64() * 1e6 / f64::from(done))
}

/// The CPU time of the node and the agents. The ticks in `/proc` are too coarse for this.
fn cpu_time(cluster: &Cluster) -> nix::Result<Duration> {
    let nodes = cluster.nodes.iter().flat_map(|node| &node.process);
    let all = nodes.chain(cluster.agents.iter().flat_map(|agent| &agent.process));
    all.map(|one| clock_getcpuclockid(Pid::from_raw(one.pid().cast_signed()))?.now().map(Duration::from))
        .sum()
}
