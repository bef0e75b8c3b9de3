//! Volumes need cluster version 5, and an agent that declares them.

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, eventually, run_to_end};
use sandkeeper_client::v1;

use crate::cli::flags;
use crate::cluster_version::wait_newest;

const CREATE: &str = "create with-home --home --home-size 16MiB --mode strong";

/// Asserts that a node refuses volumes because the cluster is not upgraded, and that nothing is created.
pub async fn assert_refused(cluster: &Cluster, node: usize) {
    for command in [&format!("{CREATE} -- true"), "volume create data"] {
        let line = format!("--servers {} {command}", cluster.nodes[node].api);
        run_to_end(flags(&line)).await.failed_saying(&["upgrade"]);
    }
    cluster.try_cli("get with-home").await.failed_saying(&["with-home"]);
}

/// Asserts that no agent of a pool takes a sandbox with a home.
pub async fn assert_not_placed(cluster: &Cluster, pool: &str) {
    cluster.try_cli(&format!("{CREATE} --pool {pool} -- true")).await.failed_saying(&["volumes"]);
}

/// Asserts that a sandbox with a home runs in a pool, stops and starts.
pub async fn assert_usable(cluster: &Cluster, pool: &str) {
    cluster.cli(&format!("{CREATE} --pool {pool} -- exec sleep 600")).await;
    cluster.cli("stop with-home --wait").await;
    cluster.cli("start with-home --wait").await;
    let volumes = cluster.client().list_volumes(v1::ListVolumesRequest::default()).await.unwrap().volumes;
    let found: Vec<_> = volumes.iter().map(|one| (one.name.as_str(), one.attached_generation)).collect();
    assert_eq!(found, [("with-home.home", 2)]);
    cluster.wait_identical().await;
}

/// In release 0.1.0, `stop` is an alias of `terminate`. It stays that for a sandbox without volumes.
async fn assert_stop_terminates(cluster: &Cluster) {
    cluster.cli("create plain --mode strong -- exec sleep 600").await;
    cluster.cli("stop plain --wait").await;
    cluster.try_cli("get plain").await.failed_saying(&["SANDBOX_NOT_FOUND"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_refused_until_the_last_node_is_upgraded() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        server_flags: flags("--max-cluster-version 4"),
        agent_flags: flags("--runtime simulated"),
        volumes: Some(VolumeOptions::default()),
        ..ClusterOptions::default()
    })
    .await;
    assert_eq!(wait_newest(&cluster).await, 4);
    assert_stop_terminates(&cluster).await;
    cluster.server_flags().clear();
    for node in 0..3 {
        assert_refused(&cluster, 0).await;
        cluster.kill_node(node);
        cluster.start_node(node);
        cluster.wait_ready().await;
    }
    wait_newest(&cluster).await;
    // The agents were not restarted, so they must have declared their disks again.
    eventually("the agents' disks are in the state", || async {
        let total = cluster.wait_identical().await.total.unwrap_or_default();
        if total.disk_bytes == 2 << 30 { Ok(()) } else { Err(format!("{total:?}")) }
    })
    .await;
    assert_usable(&cluster, "default").await;
    assert_stop_terminates(&cluster).await;
    cluster.assert_nobody_diverged();
}
