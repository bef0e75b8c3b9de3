//! Write outage during a leadership transfer.

use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::{Cluster, shell};
use sandkeeper_load::median;
use tokio::time::sleep;

use crate::compare::args::Args;
use crate::compare::etcd::{self, Etcd};
use crate::compare::ours::{self, AGENTS, Fleet};
use crate::compare::progress::Progress;
use crate::compare::section::Section;
use crate::compare::system::{NODES, System};

/// Transfers per round.
const EACH: u16 = 2;
/// The number of writes still measured after a transfer completes.
const AFTER: u32 = 20;
/// The least number of records in the second series.
const RECORDS: u64 = 10_000;
/// The time for the previous transfer's background work, which would slow down the other system.
const SETTLE: Duration = Duration::from_millis(500);

const DESCRIPTION: &str = "\
The result is the slowest write of a client that writes continuously during a transfer
(`sandkeeper cluster transfer-leader`; etcd: `MoveLeader`). [Comparison](#comparison) has killed and frozen leaders.
Sandkeeper's new leader also reads the inventories of 100 agents, which run a sandbox for each record.";

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let cluster = ours::start(&[Fleet::of(AGENTS)], &[]).await;
    let etcd = Etcd::start().await?;
    let mut rows = Vec::from(transfers(args, progress, &cluster, &etcd, 0).await?);
    progress.set_step("writing records");
    let records = ours::fill(&cluster, RECORDS).await?;
    etcd::fill(&etcd, records).await?;
    rows.extend(transfers(args, progress, &cluster, &etcd, records).await?);
    section.paragraph(DESCRIPTION);
    section.table(&["System", "Records", "Samples", "p50 ms", "Max ms"], rows);
    Ok(())
}

/// Returns the rows of both systems, which hold this many records.
async fn transfers(
    args: &Args,
    progress: &Progress,
    cluster: &Cluster,
    etcd: &Etcd,
    records: u64,
) -> anyhow::Result<[Vec<String>; 2]> {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for number in 0..args.rounds * EACH {
        progress.set_step(format!("{records} records, {} of {}", number + 1, args.rounds * EACH));
        let number = records + u64::from(number);
        sleep(SETTLE).await;
        ours.push(Box::pin(our_transfer(cluster, number)).await?.as_secs_f64() * 1e3);
        sleep(SETTLE).await;
        theirs.push(Box::pin(etcd_transfer(etcd, number)).await?.as_secs_f64() * 1e3);
    }
    Ok([("Sandkeeper", ours), ("etcd", theirs)].map(|(whose, mut gaps)| {
        gaps.sort_by(f64::total_cmp);
        let (p50, most) = (median(&gaps), gaps.last().copied().unwrap_or_default());
        vec![
            whose.to_owned(),
            records.to_string(),
            gaps.len().to_string(),
            format!("{p50:.1}"),
            format!("{most:.1}"),
        ]
    }))
}

async fn our_transfer(cluster: &Cluster, number: u64) -> anyhow::Result<Duration> {
    let (client, operator) = (cluster.client(), cluster.client());
    client.create(shell(&format!("calm-{number}"), "sleep 600")).await?;
    let transfer =
        async move { operator.transfer_leadership("").await.map(drop).map_err(anyhow::Error::from) };
    longest_write(transfer, async |write| {
        client.create(shell(&format!("transfer-{number}-{write}"), "sleep 600")).await?;
        Ok(())
    })
    .await
}

async fn etcd_transfer(etcd: &Etcd, number: u64) -> anyhow::Result<Duration> {
    let leader = etcd.leader().await?;
    let next = (leader + 1) % NODES;
    let next = etcd.connect(next).await?.status().await?;
    let next = next.header().context("the etcd response has no header")?.member_id();
    let (mut operator, mut client) = (etcd.connect(leader).await?, etcd.connect(leader).await?);
    client.put("calm", "", None).await?;
    let transfer = async move { operator.move_leader(next).await.map(drop).map_err(anyhow::Error::from) };
    longest_write(transfer, async |write| {
        // etcd rejects some writes while it has no leader, so retry.
        while client.put(format!("transfer-{number}-{write}"), "", None).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    })
    .await
}

/// Writes continuously during and shortly after `transfer`, and returns the slowest write.
async fn longest_write(
    transfer: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    mut write: impl AsyncFnMut(u32) -> anyhow::Result<()>,
) -> anyhow::Result<Duration> {
    let transfer = tokio::spawn(transfer);
    let (mut longest, mut after) = (Duration::ZERO, 0);
    for number in 0.. {
        let began = Instant::now();
        write(number).await?;
        longest = longest.max(began.elapsed());
        after += u32::from(transfer.is_finished());
        if after > AFTER {
            break;
        }
    }
    transfer.await??;
    Ok(longest)
}
