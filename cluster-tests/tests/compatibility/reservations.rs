//! Overcommit ratios and devices during a rolling upgrade from a release without them.

use cluster_tests::{Cluster, ClusterOptions, by_name};
use sandkeeper_client::v1;

use crate::cli::flags;
use crate::cluster_version::wait_newest;

/// Asserts that no new option is accepted while the cluster version is too low.
pub async fn assert_refused(cluster: &Cluster) {
    for line in [
        "quota set -n dense --cpu-overcommit 20",
        "quota set --default --memory-overcommit 4",
        "quota set -n dense --devices 1",
        "token create dense -n dense --role user --grant devices",
        "create box -n dense --image localhost:1/busybox:1 --gpus 1 -- true",
        "template create gpu -n dense --image localhost:1/busybox:1 --gpus 1 -- true",
    ] {
        cluster.try_cli(line).await.failed_saying(&["version 19"]);
    }
}

/// Creates a sandbox of 1 CPU with a ratio of 20 on an agent, and returns the thousandths of a CPU that it reserves.
pub async fn reserved_on(cluster: &Cluster, agent: usize, name: &str) -> i64 {
    cluster.cli("quota set -n dense --cpu-overcommit 20").await;
    let place = format!("--agent-label name=a{agent}");
    cluster.cli(&format!("create {name} -n dense --cpu 1 {place} --mode strong -- sleep 3600")).await;
    reserved_by(cluster, name).await
}

/// The thousandths of a CPU that a running sandbox of [`reserved_on`] reserves.
pub async fn reserved_by(cluster: &Cluster, name: &str) -> i64 {
    let reference = v1::SandboxRef { namespace: "dense".to_owned(), ..by_name(name) };
    let sandbox = cluster.client().get(reference, v1::ReadOptions::default()).await.unwrap().sandbox.unwrap();
    let sandbox = cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Running).await;
    sandbox.reservation.or(sandbox.resources).unwrap().cpu_millis()
}

#[tokio::test(flavor = "multi_thread")]
async fn ratios_and_devices_are_refused_until_the_cluster_version_rises() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        agents: 1,
        server_flags: flags("--max-cluster-version 18"),
        agent_flags: flags("--runtime simulated --label name=a0"),
        ..ClusterOptions::default()
    })
    .await;
    assert_refused(&cluster).await;

    cluster.server_flags().clear();
    cluster.stop_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
    wait_newest(&cluster).await;
    assert_eq!(reserved_on(&cluster, 0, "box").await, 50);
}
