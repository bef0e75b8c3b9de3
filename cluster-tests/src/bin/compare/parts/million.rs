//! The create rate, memory and snapshot time of a cluster with one million sandboxes.

use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::{Cluster, resident_bytes};
use sandkeeper_client::v1;
use sandkeeper_load::{DEFAULT_BATCH, Found, Load, Row, Target, Work, median};

use crate::args::Args;
use crate::ours;
use crate::progress::Progress;
use crate::section::Section;

/// Clients in the create measurements.
const CALLERS: u16 = 64;
/// A snapshot that takes longer fails the benchmark.
const TIMEOUT: Duration = Duration::from_mins(3);

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let records = args.records;
    section.paragraph(format!(
        "\
The benchmark creates at least {records} identical sandboxes through streams. The simulated agents register and are then
killed (`--lost-after 1h`), so only the control nodes do any work. The create rates here therefore exclude sandbox starts
and are not comparable with those under [Creates](#creates). [Comparison](#comparison) has the restart time and the total
memory."
    ));
    progress.set_step("starting");
    let cluster = ours::start_for(records).await;
    let target = ours::target(&cluster, &[0, 1, 2], CALLERS).await?;
    let nodes = |cluster: &Cluster| -> Vec<f64> {
        let pids =
            cluster.nodes.iter().filter_map(|node| node.process.as_ref()).map(cluster_tests::Process::pid);
        sorted(pids.map(mebibytes))
    };
    let before = median(&nodes(&cluster));
    progress.set_step("creates before the fill");
    // Warm up, because the measurement after the fill also runs on a warm cluster.
    creates(args, &target).await?;
    let empty = creates(args, &target).await?;

    progress.set_step("filling the cluster");
    let began = Instant::now();
    let made = ours::fill(&cluster, records).await?;
    let took = began.elapsed().as_secs_f64();
    let capacity = cluster.client().capacity(v1::ReadOptions::default()).await?;
    let live = capacity.allocated.unwrap_or_default().slots;
    let after = median(&nodes(&cluster));
    let each = (after - before) * 1024.0 * 1024.0 / live as f64;

    progress.set_step("creates after the fill");
    let full = creates(args, &target).await?;
    progress.set_step("taking a snapshot");
    let leader = cluster.wait_leader().await;
    let (snapshot, during) = snapshot(args, &cluster, leader, &target).await?;

    section.table(
        &["Sandkeeper", "Result"],
        [
            ("Live sandboxes", live.to_string()),
            ("Fill rate through 4 streams, creates/s", format!("{:.0}", made as f64 / took)),
            ("Memory of an empty node, MiB", format!("{before:.0}")),
            ("Memory per sandbox, bytes", format!("{each:.0}")),
            ("Creates/s before the fill, 64 clients, no agents", rate_and_latency(&empty)),
            ("Creates/s after the fill, 64 clients, no agents", rate_and_latency(&full)),
            ("Snapshot duration, s", format!("{snapshot:.1}")),
            ("Creates/s during the snapshot, 64 clients, no agents", rate_and_latency(&during)),
        ]
        .map(|(what, value)| vec![what.to_owned(), value]),
    );
    Ok(())
}

fn rate_and_latency(row: &Row) -> String {
    let summary = row.summary();
    format!("{:.0} (p50 {:.1} ms, p99 {:.1} ms)", summary.per_second, summary.p50_ms, summary.p99_ms)
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

fn mebibytes(pid: u32) -> f64 {
    resident_bytes(pid) as f64 / 1024.0 / 1024.0
}

async fn creates(args: &Args, target: &Target) -> anyhow::Result<Row> {
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        rounds.push(Work::Create.run(target, load(args), DEFAULT_BATCH).await?);
    }
    row(rounds)
}

fn load(args: &Args) -> Load {
    args.load(CALLERS, None)
}

fn row(rounds: Vec<Found>) -> anyhow::Result<Row> {
    let mut rounds = rounds.into_iter();
    let mut row = Row::new("create", CALLERS, rounds.next().context("at least one round")?);
    rounds.for_each(|round| row.add(round));
    Ok(row)
}

/// Takes a snapshot on the leader under load. Returns its duration in seconds and the concurrent creates.
async fn snapshot(
    args: &Args,
    cluster: &Cluster,
    leader: usize,
    target: &Target,
) -> anyhow::Result<(f64, Row)> {
    let client = cluster.client_of(&[leader]).with_deadline(TIMEOUT);
    let snapshot = tokio::spawn(async move {
        let began = Instant::now();
        client.trigger_snapshot().await.map(|_| began.elapsed().as_secs_f64())
    });
    let mut rounds = vec![Work::Create.run(target, load(args), DEFAULT_BATCH).await?];
    while !snapshot.is_finished() {
        rounds.push(Work::Create.run(target, load(args), DEFAULT_BATCH).await?);
    }
    Ok((snapshot.await??, row(rounds)?))
}
