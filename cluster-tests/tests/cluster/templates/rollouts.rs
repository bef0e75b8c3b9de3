//! Creates during and after an update of their template.

use std::fs;

use cluster_tests::{Cluster, ClusterOptions, by_name};
use sandkeeper_client::v1;

use super::wait_pool;

/// Creates a sandbox. Returns its variable V, and whether it was warm.
async fn create(cluster: &Cluster, name: &str) -> (String, bool) {
    cluster.cli(&format!("create {name} --template dev")).await;
    let found = cluster.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap();
    (cluster.cli(&format!("exec {name} -- echo $V")).await.trim().to_owned(), found.sandbox.unwrap().claimed)
}

#[tokio::test(flavor = "multi_thread")]
async fn creates_stay_warm_during_an_update_and_get_its_specification_after_it() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, slots: 8, ..Default::default() }).await;
    // The instances of a version become ready when its probe exists.
    let probe = |version: &str| cluster.folder().join(format!("probe-{version}"));
    let flags = |version: &str| format!("dev -e V={version} --ready-command ls<{}", probe(version).display());
    fs::write(probe("1"), "").unwrap();
    cluster.cli(&format!("template create {} --warm-min 2 -- exec sleep 600", flags("1"))).await;
    wait_pool(&cluster, "dev", "is full", |pool| pool.ready == 2).await;

    let update = format!("template update {}", flags("2"));
    tokio::join!(cluster.cli(&update), async {
        assert_eq!(wait_pool(&cluster, "dev", "is being replaced", |pool| pool.starting == 2).await.ready, 2);
        assert_eq!(create(&cluster, "during").await, ("1".into(), true));
        fs::write(probe("2"), "").unwrap();
    });
    assert_eq!(create(&cluster, "after").await, ("2".into(), true));

    // At its deadline, an update gives up the old instances.
    cluster.cli(&format!("template update {} --deadline 4s", flags("3"))).await;
    fs::write(probe("3"), "").unwrap();
    assert_eq!(create(&cluster, "late").await.0, "3");
    cluster.cli("template delete dev").await;
    cluster.terminate_all().await;
}
