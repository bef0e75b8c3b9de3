//! A store that loses or corrupts objects while an agent has the data.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use cluster_tests::store_objects::{corrupt, largest_pack};
use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, eventually, scrape};
use sandkeeper_client::v1;
use test_disks::{FileSystem, LoopDisk};

use super::steps::{
    FILE, HOME, MIB, agent_of, assert_contains, checkpoint, create, drain, finish, flags, options, read,
    read_snapshot, snapshots, start, volume, wait_volume, write,
};

/// Creates the sandbox `dev` with a checkpointed file. Returns the file's digest.
async fn create_with_file(cluster: &Cluster) -> (v1::Sandbox, String) {
    let created = create(cluster, "dev", HOME).await;
    let digest = write(cluster, "dev", FILE).await;
    checkpoint(cluster, "dev.home").await;
    (created, digest)
}

async fn pack(cluster: &Cluster) -> std::path::PathBuf {
    largest_pack(cluster, &volume(cluster, "dev.home").await.volume_id).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_checkpoint_of_an_idle_volume_uploads_a_lost_pack_again() {
    let cluster = Cluster::start_with(options()).await;
    let (created, digest) = create_with_file(&cluster).await;
    cluster.cli("volume snapshot create base --volume dev.home").await;
    let lost = pack(&cluster).await;
    fs::remove_file(&lost).unwrap();
    let verified = cluster.try_cli("volume verify --all").await;
    assert_eq!(verified.code, Some(1), "{verified:#?}");
    assert_contains(
        &verified.stdout,
        &["dev.home", "base", "2 damaged", lost.file_name().unwrap().to_str().unwrap()],
    );
    assert_eq!(volume(&cluster, "dev.home").await.damage, "", "a check without --repair records nothing");

    checkpoint(&cluster, "dev.home").await;
    eventually("the volume and its snapshot are repaired", || async {
        let verified = cluster.try_cli("volume verify --all --read-data").await;
        if verified.code == Some(0) { Ok(()) } else { Err(format!("{verified:#?}")) }
    })
    .await;
    assert_contains(&cluster.cli("history --volume dev.home").await, &["damaged", "repaired"]);
    drain(&cluster, &created, "").await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    cluster.cli(&format!("agents cordon {}", created.agent_id)).await;
    assert_eq!(read_snapshot(&cluster, "base").await, digest);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn the_only_whole_copy_repairs_the_store_before_it_is_evicted() {
    let volumes = Some(VolumeOptions { disk_bytes: 32 << 20, ..VolumeOptions::default() });
    // An agent whose disk is almost full evicts a copy without reading the store, so the host's disk must not count.
    let disk = LoopDisk::new(FileSystem::Xfs, 1024 * MIB);
    let mut cluster = Cluster::prepare(ClusterOptions { agents: 1, volumes, ..options() }).await;
    fs::create_dir_all(&cluster.agents[0].data_dir).unwrap();
    symlink(disk.path(), cluster.agents[0].data_dir.join("volumes")).unwrap();
    cluster.start_all().await;
    let (_, digest) = create_with_file(&cluster).await;
    cluster.cli("stop dev --wait").await;
    let damaged = volume(&cluster, "dev.home").await.last_checkpoint;
    corrupt(&pack(&cluster).await);

    create(&cluster, "other", HOME).await;
    wait_volume(&cluster, "dev.home", "is repaired", |home| home.last_checkpoint != damaged).await;
    cluster.cli("terminate other --wait").await;
    cluster.cli("volume verify dev.home --read-data").await;
    start(&cluster, "dev").await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
    cluster.stop_agent(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_stopped_volume_is_repaired_for_a_snapshot_even_without_its_manifest() {
    let mut cluster = Cluster::start_with(options()).await;
    let (created, digest) = create_with_file(&cluster).await;
    cluster.cli("stop dev --wait").await;
    let head = volume(&cluster, "dev.home").await.last_checkpoint.unwrap();
    fs::remove_file(cluster.store_dir().join(head.name)).unwrap();

    cluster.cli("volume snapshot create base --volume dev.home").await;
    assert_eq!(snapshots(&cluster).await[0].checkpoint.as_ref().unwrap().time, head.time);
    cluster.cli(&format!("agents cordon {}", created.agent_id)).await;
    cluster.destroy_agent(agent_of(&cluster, &created));
    assert_eq!(read_snapshot(&cluster, "base").await, digest);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn verify_finds_corruption_by_reading_and_repairs_it() {
    let cluster = Cluster::start_with(options()).await;
    let (created, digest) = create_with_file(&cluster).await;
    corrupt(&pack(&cluster).await);
    cluster.cli("volume verify dev.home").await;
    cluster.try_cli("volume verify dev.home --read-data").await.failed_saying(&["--repair"]);
    assert_contains(
        &cluster.cli("volume verify --all --read-data --repair").await,
        &["REPAIRED", "1 repaired"],
    );
    cluster.try_cli("volume verify nothing").await.failed_saying(&["nothing"]);
    drain(&cluster, &created, "").await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn the_background_check_reports_corruption_until_an_agent_has_repaired_it() {
    let volumes = Some(VolumeOptions { gc_interval: Duration::from_secs(1), ..VolumeOptions::default() });
    let server_flags = flags("--volume-scrub-period 2s");
    let mut cluster = Cluster::start_with(ClusterOptions { volumes, server_flags, ..options() }).await;
    let (created, digest) = create_with_file(&cluster).await;
    cluster.cli("stop dev --wait").await;
    let agent = agent_of(&cluster, &created);
    cluster.power_off_agent(agent);
    corrupt(&pack(&cluster).await);

    wait_volume(&cluster, "dev.home", "is damaged", |home| home.damage.contains("fails verification")).await;
    assert_eq!(scrape(&cluster.nodes[0].http).await.unwrap()["sandkeeper_volumes_damaged"] as u32, 1);
    cluster.try_cli("fork dev twin --from-last-checkpoint").await.failed_saying(&["damaged"]);
    cluster.start_agent(agent);
    wait_volume(&cluster, "dev.home", "is repaired", |home| home.damage.is_empty()).await;
    cluster.cli(&format!("agents cordon {}", created.agent_id)).await;
    start(&cluster, "dev").await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
}
