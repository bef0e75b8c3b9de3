//! Runs a million sandboxes on 5,000 simulated agents through a failover and other events.

mod audit;
mod events;
mod failover;
mod fill;
mod measurement;
mod pages;
mod probe;
mod report;
mod rig;
mod watcher;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;

use self::report::{Costs, Report};
use self::rig::{PROCESSES, Rig};
use crate::common::ratios;

/// Measure pages, life cycles and recovery with a million sandboxes on simulated agents
///
/// The events are killed leaders, the loss and return of a tenth of the agents, and the rebuild of a follower. After each,
/// the program reads every sandbox, and all must be RUNNING. As root, it repeats the failovers with nine tenths of the
/// agents at the lowest priority, which stands in for machines of their own.
///
/// Pages and failovers are measured at a tenth of the size too. The program exits with 1 if replicas differ, capacity is
/// not the sum of the allocations, a healthy agent becomes LOST, a watcher misses an event, or a call fails. The default
/// size needs 12 GiB of memory, and 6 GiB in TMPDIR.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  cargo measure scale\n  cargo measure scale --agents 100 --failovers 1\n  \
    cargo measure scale --against /usr/bin/sandkeeper"
)]
pub struct Args {
    /// Number of agents, rounded down to a multiple of 10
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(PROCESSES..))]
    agents: u64,
    /// Number of sandboxes on each agent
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=2_000))]
    sandboxes_per_agent: u64,
    /// Number of killed leaders for each figure; the result is the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    failovers: u16,
    /// Duration of the steady life cycles
    #[arg(long, default_value = "20s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Only fill clusters, in turns with this other binary, and compare the times
    #[arg(long, value_name = "BINARY")]
    against: Option<PathBuf>,
    /// Number of turns of each binary
    #[arg(long, default_value_t = 5, requires = "against", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Keep the cluster's logs and data
    #[arg(long)]
    keep: bool,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    if let Some(other) = &args.against {
        return Box::pin(compare_fills(&args, other)).await;
    }
    let mut rig =
        Rig::start(cluster_tests::binary(), args.agents / PROCESSES, args.sandboxes_per_agent).await?;
    if args.keep {
        rig.cluster.keep();
    }
    let mut report = Report::default();
    let result = Box::pin(measure(&args, &mut rig, &mut report)).await;
    println!("{}", report.markdown());
    result?;
    ensure!(report.violations.is_empty(), "{}", report.violations.join("\n"));
    Ok(())
}

async fn compare_fills(args: &Args, other: &Path) -> anyhow::Result<()> {
    ensure!(other.is_file(), "no such binary: {}", other.display());
    let binaries = [cluster_tests::binary(), other];
    let mut seconds = [Vec::new(), Vec::new()];
    for round in 0..usize::from(args.rounds) {
        for side in [round % 2, 1 - round % 2] {
            let mut rig =
                Rig::start(binaries[side], args.agents / PROCESSES, args.sandboxes_per_agent).await?;
            let mut report = Report::default();
            let mut took = 0.0;
            for processes in [1, PROCESSES] {
                events::register(&mut rig, &mut report, processes).await?;
                events::fill(&mut rig, &mut report).await?;
                took += report.last_seconds();
            }
            ensure!(report.violations.is_empty(), "{}", report.violations.join("\n"));
            println!("{}: {} sandboxes start in {took:.1} s.", binaries[side].display(), rig.sandboxes());
            seconds[side].push(took);
        }
    }
    println!("The time against that of {}: {}.", other.display(), ratios(&seconds[0], &seconds[1]));
    Ok(())
}

async fn measure(args: &Args, rig: &mut Rig, report: &mut Report) -> anyhow::Result<()> {
    for processes in [1, PROCESSES] {
        events::register(rig, report, processes).await?;
        events::fill(rig, report).await?;
        let mut costs = Costs { sandboxes: rig.sandboxes(), rows: pages::measure(rig).await? };
        costs.rows.extend(failover::measure(rig, report, args.failovers).await?);
        report.add_costs(costs);
    }
    events::idle(rig, report).await?;
    events::cycle(rig, report, args.duration).await?;
    events::cut_off(rig, report).await?;
    events::snapshot(rig, report).await?;
    events::rebuild_follower(rig, report).await?;
    audit::check_losses(rig, report, "the last audit").await
}
