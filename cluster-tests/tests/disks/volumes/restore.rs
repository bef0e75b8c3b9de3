//! Volumes in a cluster that is restored from a backup.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::store_objects::{
    eager_collection, files, prefix, volume_prefix, wait_collected, wait_collections,
};
use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, VolumeStore, eventually, run_to_end};
use sandkeeper_client::v1;

use super::steps::{
    FILE, HOME, assert_contains, checkpoint, create, drain, finish, flags, options, read, read_snapshot,
    sandbox, snapshots, start, volume, wait_salvaged, write,
};

async fn back_up(cluster: &Cluster) -> PathBuf {
    let file = cluster.folder().join("backup.sk");
    cluster.cli(&format!("cluster backup {}", file.display())).await;
    file
}

/// Restores a backup into the empty data directory of the only node, and starts the node.
async fn restore(cluster: &mut Cluster, backup: &Path) {
    let data_dir = cluster.nodes[0].data_dir.display();
    let line = format!("cluster restore {} --data-dir {data_dir} --name n0", backup.display());
    let restored = run_to_end(flags(&line)).await;
    assert_eq!(restored.code, Some(0), "{restored:#?}");
    cluster.start_node(0);
    cluster.wait_leader().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_backup_restores_after_a_collection_and_the_new_cluster_deletes_only_its_own_objects() {
    let mut first =
        Cluster::start_with(ClusterOptions { volumes: Some(eager_collection()), ..options() }).await;
    let store = first.store_dir();
    create(&first, "dev", HOME).await;
    // The later checkpoint shares this file's pack with the earlier one, whose manifest is collected.
    let shared = write(&first, "dev", "/home/agent/shared").await;
    let earlier = store.join(checkpoint(&first, "dev.home").await.name);
    let backed_up = write(&first, "dev", FILE).await;
    first.cli("stop dev --wait").await;
    eventually("the earlier checkpoint is collected", || async {
        if earlier.exists() { Err(earlier.display().to_string()) } else { Ok(()) }
    })
    .await;

    // From here on, everything is within the retention.
    first.volume_options().retention = Duration::from_secs(3_600);
    first.stop_node(0);
    first.start_node(0);
    first.wait_ready().await;
    let backup = back_up(&first).await;
    let needed = volume(&first, "dev.home").await.last_checkpoint.unwrap().name;
    let running = start(&first, "dev").await;
    let newest = write(&first, "dev", FILE).await;
    checkpoint(&first, "dev.home").await;
    // The second collection finds the backup's checkpoint unreferenced, and the third one could delete it.
    wait_collections(&first, 3).await;
    assert!(store.join(needed).exists());
    let first_prefix = prefix(&store, &first).await;
    assert!(!files(&first_prefix.join("garbage")).is_empty());
    let objects = files(&first_prefix.join("volumes"));

    // The drill runs beside the first cluster, on the same store and with an agent of its own.
    let volumes = VolumeOptions { store: VolumeStore::Url(first.store_url().unwrap()), ..eager_collection() };
    let mut drill = Cluster::prepare(ClusterOptions { agents: 1, volumes: Some(volumes), ..options() }).await;
    restore(&mut drill, &backup).await;
    drill.agents[0].name = "drill".to_owned();
    drill.start_agent(0);
    drill.wait_ready().await;
    for agent in &first.agents {
        drill.cli(&format!("agents cordon {}", agent.name)).await;
    }
    drill.cli("cluster confirm-restore").await;
    start(&drill, "dev").await;
    assert_eq!(read(&drill, "dev", FILE).await, backed_up);
    assert_eq!(read(&drill, "dev", "/home/agent/shared").await, shared);
    write(&drill, "dev", FILE).await;
    checkpoint(&drill, "dev.home").await;
    let own = prefix(&store, &drill).await.join("volumes");
    assert!(!files(&own).is_empty());
    finish(&drill).await;
    wait_collected(&own).await;

    assert_eq!(files(&first_prefix.join("volumes")), objects);
    drain(&first, &running, "").await;
    assert_eq!(read(&first, "dev", FILE).await, newest);
    finish(&first).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn rehomed_agents_keep_running_homes_and_offer_newer_copies_as_snapshots() {
    let server_flags = flags("--orphan-grace 1s");
    let mut cluster = Cluster::start_with(ClusterOptions { server_flags, ..options() }).await;
    let steady = create(&cluster, "steady", HOME).await;
    create(&cluster, "resumed", HOME).await;
    let backed_up = write(&cluster, "resumed", FILE).await;
    cluster.cli("stop resumed --wait").await;
    checkpoint(&cluster, "steady.home").await;
    let backup = back_up(&cluster).await;

    // The backup knows nothing of the following.
    let steady_data = write(&cluster, "steady", FILE).await;
    checkpoint(&cluster, "steady.home").await;
    start(&cluster, "resumed").await;
    let newer = write(&cluster, "resumed", FILE).await;
    cluster.cli("stop resumed --wait").await;
    create(&cluster, "later", HOME).await;
    let unknown = write(&cluster, "later", FILE).await;

    cluster.kill_node(0);
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).unwrap();
    restore(&mut cluster, &backup).await;
    cluster.cli("agents rehome").await;
    cluster.wait_ready().await;
    cluster.cli("cluster confirm-restore").await;

    start(&cluster, "resumed").await;
    assert_eq!(read(&cluster, "resumed", FILE).await, backed_up);
    for (name, digest) in [("resumed.home", newer), ("later.home", unknown)] {
        let salvaged = wait_salvaged(&cluster, name).await;
        assert_eq!(read_snapshot(&cluster, &salvaged.name).await, digest, "{name}");
    }
    let after = sandbox(&cluster, "steady").await;
    assert_eq!((after.phase(), after.generation), (v1::Phase::Running, steady.generation));
    drain(&cluster, &steady, "").await;
    assert_eq!(read(&cluster, "steady", FILE).await, steady_data);
    let home = volume(&cluster, "steady.home").await;
    let head = cluster.store_dir().join(home.last_checkpoint.unwrap().name);
    assert!(head.starts_with(volume_prefix(&cluster, &home.volume_id).await), "{}", head.display());
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn after_the_loss_of_all_machines_the_newest_checkpoints_are_offered_and_can_be_adopted() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..options() }).await;
    let mut backed_up = String::new();
    for name in ["deleted", "idle", "dev"] {
        create(&cluster, name, HOME).await;
        backed_up = write(&cluster, name, FILE).await;
        cluster.cli(&format!("stop {name} --wait")).await;
    }
    cluster.cli("terminate deleted --wait").await;
    let backup = back_up(&cluster).await;
    start(&cluster, "dev").await;
    let newer = write(&cluster, "dev", FILE).await;
    checkpoint(&cluster, "dev.home").await;
    create(&cluster, "later", HOME).await;
    let unknown = write(&cluster, "later", FILE).await;
    checkpoint(&cluster, "later.home").await;

    let old_objects = prefix(&cluster.store_dir(), &cluster).await;
    cluster.destroy_agent(0);
    cluster.kill_node(0);
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).unwrap();
    restore(&mut cluster, &backup).await;
    cluster.cli("agents cordon a0").await;
    cluster.agents[0].name = "new".to_owned();
    cluster.start_agent(0);
    cluster.wait_ready().await;
    let (of_dev, of_later) =
        (wait_salvaged(&cluster, "dev.home").await, wait_salvaged(&cluster, "later.home").await);
    cluster.cli("cluster confirm-restore").await;

    let started = cluster.try_cli("start dev --wait").await;
    assert_contains(&started.stderr, &["dev.home continues from", &of_dev.name]);
    assert_eq!(read(&cluster, "dev", FILE).await, backed_up);
    let revert = format!("volume revert dev.home --to {}", of_dev.name);
    cluster.try_cli(&format!("{revert} --force")).await.failed_saying(&["stop dev"]);
    cluster.cli("stop dev --wait").await;
    cluster.try_cli(&revert).await.failed_saying(&["--force"]);
    cluster.cli(&format!("{revert} --force")).await;
    assert_eq!(start(&cluster, "dev").await.reason, "");

    assert_contains(&cluster.cli("cluster status").await, &["4 volumes and snapshots", "volume adopt"]);
    cluster.cli("volume adopt").await;
    assert!(!cluster.cli("cluster status").await.contains("volume adopt"));
    std::fs::remove_dir_all(old_objects).unwrap();
    cluster.cli("volume verify --all --read-data").await;
    assert_eq!(read(&cluster, "dev", FILE).await, newer);
    assert_eq!(read_snapshot(&cluster, &of_later.name).await, unknown);
    assert_eq!(snapshots(&cluster).await.len(), 2, "nothing else is newer than the backup");
    finish(&cluster).await;
}
