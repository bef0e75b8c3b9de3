//! A disk that blocks writes without an error.

use std::time::Instant;

use cluster_tests::{Cluster, eventually, http_get, shell};
use test_disks::{FileSystem, LoopDisk};

use super::{Load, all_is_well, on_own_disk, term};

const BYTES: u64 = 300 << 20;

/// Waits until n0 has logged a text.
async fn says(cluster: &Cluster, what: &str) {
    eventually(what, || async {
        let said = cluster.log_of(0);
        if said.contains(what) { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and fsfreeze"]
async fn a_leader_whose_disk_hangs_transfers_leadership_and_recovers() {
    let disk = LoopDisk::new(FileSystem::Ext4, BYTES);
    let (cluster, _data_dirs) = on_own_disk(&disk, &[]).await;
    let load = Load::start(&cluster.client());
    load.goes_on(50).await;
    let before = term(&cluster, 0).await;
    let (frozen, began, acknowledged) = (disk.freeze(), Instant::now(), load.count());
    let leader = cluster.wait_leader_among(&[1, 2]).await;
    let meanwhile = load.count() - acknowledged;
    println!("the leader's disk hangs; n{leader} leads after {:?}, {meanwhile} creates", began.elapsed());
    load.goes_on(50).await;
    says(&cluster, "log disk is stalled").await;
    drop(frozen);
    says(&cluster, "responding again").await;
    cluster.wait_leader().await;
    let elections = term(&cluster, leader).await - before;
    assert!(elections <= 4.0, "{elections} elections");
    all_is_well(&cluster, load).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and fsfreeze"]
async fn a_follower_whose_disk_hangs_does_not_block_the_cluster() {
    let disk = LoopDisk::new(FileSystem::Ext4, BYTES);
    let (cluster, _data_dirs) = on_own_disk(&disk, &[]).await;
    let leader = 1;
    cluster.make_leader(leader).await;
    let load = Load::start(&cluster.client());
    load.goes_on(50).await;
    let before = term(&cluster, leader).await;
    let frozen = disk.freeze();
    load.goes_on(100).await;
    drop(frozen);
    cluster.wait_leader().await;
    assert!(term(&cluster, leader).await - before <= 2.0, "elections");
    all_is_well(&cluster, load).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and fsfreeze"]
async fn a_follower_whose_disk_hangs_does_not_count_towards_the_quorum() {
    let disk = LoopDisk::new(FileSystem::Ext4, BYTES);
    let (mut cluster, _data_dirs) = on_own_disk(&disk, &[]).await;
    cluster.make_leader(1).await;
    let frozen = disk.freeze();
    cluster.client_of(&[1]).create(shell("unstored", "sleep 600")).await.unwrap();
    says(&cluster, "log disk is stalled").await;
    cluster.kill_node(2);
    eventually("the leader is not ready", || async {
        let (code, text) = http_get(&cluster.nodes[1].http, "/readyz").await?;
        if code == 503 { Ok(()) } else { Err(text) }
    })
    .await;
    drop(frozen);
    cluster.wait_leader().await;
}

/// The node cannot flush its data, and does not wait for that.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and fsfreeze"]
async fn a_node_whose_disk_hangs_can_be_stopped_and_started() {
    let disk = LoopDisk::new(FileSystem::Ext4, BYTES);
    let (mut cluster, _data_dirs) = on_own_disk(&disk, &[]).await;
    let load = Load::start(&cluster.client());
    load.goes_on(50).await;
    let frozen = disk.freeze();
    cluster.wait_leader_among(&[1, 2]).await;
    cluster.nodes[0].process.as_ref().unwrap().signal(nix::sys::signal::Signal::SIGTERM);
    says(&cluster, "the log did not close in time").await;
    // The kernel keeps the process until its write has ended.
    drop(frozen);
    let (code, said) = cluster.wait_ended(0).await;
    assert_eq!(code, Some(0), "{said}");
    load.goes_on(20).await;
    cluster.start_node(0);
    all_is_well(&cluster, load).await;
}
