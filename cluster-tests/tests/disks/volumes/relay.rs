//! Agents that reach the store only through the control nodes.

use cluster_tests::store_objects::{corrupt, largest_pack};
use cluster_tests::{Cluster, ClusterOptions, Security, VolumeOptions, VolumeStore};
use test_minio::Minio;

use super::steps::{
    FILE, HOME, checkpoint, create, drain, exec, finish, flags, options, read, read_snapshot, start, volume,
    wait_volume, write,
};

fn relayed(volumes: VolumeOptions) -> ClusterOptions {
    let agent_flags = flags("--store-access relay");
    ClusterOptions { agent_flags, volumes: Some(volumes), security: Security::Secured, ..options() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and minio"]
async fn a_volume_moves_between_agents_without_credentials_whichever_node_is_down() {
    let minio = Minio::start();
    let volumes = VolumeOptions { store: VolumeStore::Url(minio.url()), ..VolumeOptions::default() };
    let mut cluster =
        Cluster::prepare(ClusterOptions { nodes: 3, environment: minio.environment(), ..relayed(volumes) })
            .await;
    for agent in &mut cluster.agents {
        agent.environment.clear();
    }
    cluster.start_all().await;
    let mut sandbox = create(&cluster, "dev", HOME).await;
    let large = "/home/agent/large";
    let shared =
        exec(&cluster, "dev", &format!("head -c 17M /dev/urandom > {large} && md5sum < {large}")).await;
    for node in 0..cluster.nodes.len() {
        let digest = write(&cluster, "dev", FILE).await;
        cluster.kill_node(node);
        cluster.wait_leader().await;
        sandbox = drain(&cluster, &sandbox, "").await;
        assert_eq!(read(&cluster, "dev", FILE).await, digest);
        assert_eq!(read(&cluster, "dev", large).await, shared);
        cluster.start_node(node);
        cluster.wait_ready().await;
    }
    let digest = write(&cluster, "dev", FILE).await;
    assert!(checkpoint(&cluster, "dev.home").await.uploaded_bytes < 17 << 20);
    cluster.cli("volume snapshot create base --volume dev.home").await;
    cluster.cli(&format!("agents cordon {}", sandbox.agent_id)).await;
    assert_eq!(read_snapshot(&cluster, "base").await, digest);
    cluster.cli("volume verify --all --read-data").await;
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_cached_copy_is_verified_and_repairs_the_store_through_the_relay() {
    let volumes = VolumeOptions { disk_bytes: 32 << 20, ..VolumeOptions::default() };
    let cluster = Cluster::start_with(ClusterOptions { agents: 1, ..relayed(volumes) }).await;
    create(&cluster, "dev", HOME).await;
    let digest = write(&cluster, "dev", FILE).await;
    cluster.cli("stop dev --wait").await;
    let before = volume(&cluster, "dev.home").await;
    corrupt(&largest_pack(&cluster, &before.volume_id).await);

    // This volume needs the space of the cached copy.
    create(&cluster, "next", HOME).await;
    wait_volume(&cluster, "dev.home", "is repaired", |home| home.last_checkpoint != before.last_checkpoint)
        .await;
    cluster.cli("volume verify dev.home --read-data").await;
    cluster.cli("terminate next --wait").await;
    start(&cluster, "dev").await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
}
