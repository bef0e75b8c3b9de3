//! Write outage after a leader kill and during a leadership transfer.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{Cluster, shell};
use sandkeeper_load::median;
use tokio::time::{sleep, timeout};

use crate::args::Args;
use crate::etcd::{ATTEMPT, Etcd};
use crate::ours::{self, AGENTS, Fleet};
use crate::progress::Progress;
use crate::section::Section;

/// Kills and transfers per round.
const EACH: u16 = 2;
/// A failover that takes longer fails the benchmark.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of writes still measured after a transfer completes.
const AFTER: u32 = 20;

#[derive(Default)]
struct Gaps {
    kills: Vec<f64>,
    transfers: Vec<f64>,
}

const DESCRIPTION: &str = "\
- **leader killed** is the time from `kill -9` of the leader to the next acknowledged write through another node.
- **leadership transfer** is the slowest write of a client that writes continuously during a transfer
  (`sandkeeper cluster transfer-leader`; etcd: `MoveLeader`).

Sandkeeper's followers detect a killed leader because its port refuses connections. A machine that loses power or its
network refuses nothing, so failover then waits for the election timeout: 500 ms by default (etcd: 1,000 ms). That
case is not measured here.";

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let mut cluster = ours::start(&[Fleet::of(AGENTS)], &[]).await;
    let mut etcd = Etcd::start().await?;
    let (mut ours, mut theirs) = (Gaps::default(), Gaps::default());
    for number in 0..args.rounds * EACH {
        progress.set_step(format!("{} of {}", number + 1, args.rounds * EACH));
        ours.kills.push(millis(our_failover(&mut cluster, number).await?));
        theirs.kills.push(millis(etcd_failover(&mut etcd, number).await?));
        ours.transfers.push(millis(our_transfer(&cluster, number).await?));
        theirs.transfers.push(millis(Box::pin(etcd_transfer(&etcd, number)).await?));
    }
    section.paragraph(DESCRIPTION);
    let mut rows = Vec::new();
    for (what, mine, other) in [
        ("leader killed", &mut ours.kills, &mut theirs.kills),
        ("leadership transfer", &mut ours.transfers, &mut theirs.transfers),
    ] {
        for (whose, gaps) in [("Sandkeeper", mine), ("etcd", other)] {
            gaps.sort_by(f64::total_cmp);
            let (p50, most) = (median(gaps), gaps.last().copied().unwrap_or_default());
            rows.push(vec![
                format!("{whose}: {what}"),
                gaps.len().to_string(),
                format!("{p50:.1}"),
                format!("{most:.1}"),
            ]);
        }
    }
    section.table(&["Event", "Samples", "p50 ms", "Max ms"], rows);
    Ok(())
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

async fn our_failover(cluster: &mut Cluster, number: u16) -> anyhow::Result<Duration> {
    cluster.wait_ready().await;
    let leader = cluster.wait_leader().await;
    let count = cluster.nodes.len();
    let others: Vec<_> = (1..count).map(|step| (leader + step) % count).collect();
    let client = cluster.client_of(&others);
    client.create(shell(&format!("before-{number}"), "sleep 600")).await.context("before the kill")?;
    let began = Instant::now();
    cluster.kill_node(leader);
    client.create(shell(&format!("after-{number}"), "sleep 600")).await.context("after the kill")?;
    let took = began.elapsed();
    cluster.start_node(leader);
    cluster.wait_ready().await;
    Ok(took)
}

async fn etcd_failover(etcd: &mut Etcd, number: u16) -> anyhow::Result<Duration> {
    let leader = etcd.leader().await?;
    let mut clients = Vec::new();
    for index in (0..etcd.members()).filter(|index| *index != leader) {
        let mut client = etcd.client_of(index).await?;
        client.put("before", "", None).await?;
        clients.push(client);
    }
    let began = Instant::now();
    etcd.kill_member(leader);
    for attempt in 0.. {
        let client = attempt % clients.len();
        if let Ok(Ok(_)) = timeout(ATTEMPT, clients[client].put(format!("after-{number}"), "", None)).await {
            break;
        }
        ensure!(began.elapsed() < TIMEOUT, "no write after {TIMEOUT:?}");
    }
    let took = began.elapsed();
    etcd.start_member(leader);
    etcd.leader().await?;
    Ok(took)
}

async fn our_transfer(cluster: &Cluster, number: u16) -> anyhow::Result<Duration> {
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

async fn etcd_transfer(etcd: &Etcd, number: u16) -> anyhow::Result<Duration> {
    let leader = etcd.leader().await?;
    let next = (leader + 1) % etcd.members();
    let next = etcd.client_of(next).await?.status().await?;
    let next = next.header().context("the etcd response has no header")?.member_id();
    let (mut operator, mut client) = (etcd.client_of(leader).await?, etcd.client_of(leader).await?);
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
