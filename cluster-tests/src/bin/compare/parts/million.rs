//! One million sandboxes, compared with as many records in etcd.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{Cluster, eventually_for, resident_bytes};
use sandkeeper_client::v1;
use sandkeeper_load::{DEFAULT_BATCH, Found, Load, Row, Target, Work, median};
use tokio::time::{sleep, timeout};

use crate::args::Args;
use crate::etcd::{self, ATTEMPT, Etcd};
use crate::ours::{self, Fleet, SLOTS};
use crate::progress::Progress;
use crate::section::Section;

/// Keeps the killed agents READY, so that the control nodes can be measured alone.
const SILENT: [&str; 2] = ["--lost-after", "1h"];
/// Clients in the create measurements.
const CALLERS: u16 = 64;
/// Streams that fill the cluster.
const STREAMS: u16 = 4;
/// How long the streams run between checks of the sandbox count.
const STRETCH: Duration = Duration::from_secs(2);
/// A restart or snapshot that takes longer fails the benchmark.
const TIMEOUT: Duration = Duration::from_mins(3);
/// The polling interval while an etcd member restarts.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of measured restarts.
const STARTS: usize = 3;

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let records = args.records;
    section.paragraph(format!(
        "\
The benchmark creates at least {records} identical sandboxes through streams and writes {records} records to etcd. The
simulated agents register and are then killed (`--lost-after 1h`), so only the control nodes do any work. The create
rates here therefore exclude sandbox starts and are not comparable with those under [Creates](#creates)."
    ));
    sandkeeper(args, section, progress).await?;
    progress.set_step("etcd: writing records");
    let mut etcd = Etcd::start().await?;
    etcd::fill(&etcd, records).await?;
    let memory = median(&sorted((0..etcd.members()).filter_map(|index| etcd.pid(index)).map(mebibytes)));
    progress.set_step("etcd: restarting a member");
    let follower = (etcd.leader().await? + 1) % etcd.members();
    let their_start = etcd_start(&mut etcd, follower).await?;
    section.table(
        &["etcd", "Result"],
        [
            vec!["Memory of a full member, MiB".to_owned(), format!("{memory:.0}")],
            vec![
                "Restart of a killed member until it serves reads, s".to_owned(),
                format!("{their_start:.1}"),
            ],
        ],
    );
    Ok(())
}

async fn sandkeeper(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    progress.set_step("starting");
    let room = args.records + args.records / 4;
    let mut cluster = ours::start(&[Fleet::of(room.div_ceil(SLOTS) + 10)], &SILENT).await;
    cluster.kill_agent(0);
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
    let (began, mut made) = (Instant::now(), 0);
    while made < args.records {
        let load = Load { callers: STREAMS, duration: STRETCH, rate: None };
        let found = Work::Stream.run(&target, load, DEFAULT_BATCH).await?;
        ensure!(found.errors.is_empty(), "creates failed: {:?}", found.errors);
        made += found.done;
    }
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
    progress.set_step("restarting a node");
    let follower = (leader + 1) % cluster.nodes.len();
    let mut starts = Vec::new();
    for _ in 0..STARTS {
        starts.push(our_start(&mut cluster, follower).await?);
    }
    let start = median(&sorted(starts.into_iter()));

    section.table(
        &["Sandkeeper", "Result"],
        [
            ("Live sandboxes", live.to_string()),
            ("Fill rate through 4 streams, creates/s", format!("{:.0}", made as f64 / took)),
            ("Memory of an empty node, MiB", format!("{before:.0}")),
            ("Memory of a full node, MiB", format!("{after:.0}")),
            ("Memory per sandbox, bytes", format!("{each:.0}")),
            ("Creates/s before the fill, 64 clients, no agents", rate_and_latency(&empty)),
            ("Creates/s after the fill, 64 clients, no agents", rate_and_latency(&full)),
            ("Snapshot duration, s", format!("{snapshot:.1}")),
            ("Creates/s during the snapshot, 64 clients, no agents", rate_and_latency(&during)),
            ("Restart of a killed node until it serves reads, s", format!("{start:.1}")),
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
    Load { callers: CALLERS, duration: args.duration, rate: None }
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

/// Kills and restarts a node. Returns the seconds until it serves reads at its previous revision.
async fn our_start(cluster: &mut Cluster, node: usize) -> anyhow::Result<f64> {
    let had = cluster.client().capacity(v1::ReadOptions::default()).await?.revision;
    cluster.kill_node(node);
    let began = Instant::now();
    cluster.start_node(node);
    let client = cluster.client_of(&[node]).with_deadline(Duration::from_secs(1));
    let local = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: had };
    eventually_for(TIMEOUT, "the node serves reads", || async {
        client.capacity(local).await.map(drop).map_err(|error| error.to_string())
    })
    .await;
    Ok(began.elapsed().as_secs_f64())
}

async fn etcd_start(etcd: &mut Etcd, member: usize) -> anyhow::Result<f64> {
    etcd.kill_member(member);
    let began = Instant::now();
    etcd.start_member(member);
    loop {
        if let Ok(Ok(mut client)) = timeout(ATTEMPT, etcd.client_of(member)).await
            && let Ok(Ok(_)) = timeout(ATTEMPT, client.get("sandboxes/web-0", None)).await
        {
            return Ok(began.elapsed().as_secs_f64());
        }
        ensure!(began.elapsed() < TIMEOUT, "the etcd member does not respond after {TIMEOUT:?}");
        sleep(POLL_INTERVAL).await;
    }
}
