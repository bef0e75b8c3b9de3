//! The binary under test opens the images, blobs, secrets, egress rules and usage that release 0.2.0 wrote.

use std::fs;
use std::time::UNIX_EPOCH;

use cluster_tests::{Cluster, eventually};
use serde_json::{Value, json};

use crate::catalog_fixture::{LISTINGS, SECRET, agent_images, archive, listing, prepare, usage};
use crate::cli::{run, text};
use crate::fixture;
use crate::stored_data::assert_includes;

/// Unpacks the archive into a cluster that is not started yet, and returns the release's reports.
async fn unpack(clocks: bool) -> (Cluster, Value) {
    let cluster = prepare(clocks).await;
    run("tar", &["--no-same-owner", "-xzf", text(&archive()), "-C", text(cluster.folder())]).await;
    let reports = fixture::read(&cluster, "reports");
    (cluster, reports)
}

async fn assert_whole(cluster: &Cluster, reports: &Value) {
    for line in LISTINGS {
        assert_includes(line, &listing(cluster, line).await, &reports[line]);
    }
    assert_eq!(cluster.cli("run --template secretive -- printf %s \"$VALUE\"").await, SECRET);
    let exported = cluster.folder().join("exported.tar");
    eventually("the leader reads blobs from the store's new place", || async {
        let ended = cluster.try_cli(&format!("image export app:1 {}", text(&exported))).await;
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
    assert!(fs::read(exported).unwrap() == fs::read(cluster.folder().join("app.tar")).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_node_directory_has_the_released_digests_images_secrets_and_rules() {
    let (mut cluster, reports) = unpack(false).await;
    assert_eq!(fixture::inspect(&cluster, "--verify").await["sound"], true);
    assert_includes("inspect", &fixture::inspect(&cluster, "").await, &reports["inspect"]);
    cluster.start_all().await;
    assert_whole(&cluster, &reports).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_restores_images_secrets_and_rules() {
    let (mut cluster, reports) = unpack(false).await;
    cluster.nodes[0].data_dir = cluster.folder().join("restored");
    fixture::restore(&cluster).await;
    cluster.start_all().await;
    cluster.cli("cluster confirm-restore").await;
    assert_whole(&cluster, &reports).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and libfaketime"]
async fn the_usage_and_the_agents_images_are_those_that_the_release_reported() {
    let (mut cluster, reports) = unpack(true).await;
    assert_includes("agent_images", &agent_images(&cluster).await, &reports["agent_images"]);
    // Usage expires, so the node runs a minute after the release stopped.
    let written = reports["time"].as_i64().unwrap();
    cluster.set_clock(0, written + 60 - UNIX_EPOCH.elapsed().unwrap().as_secs() as i64);
    cluster.start_node(0);
    cluster.wait_leader().await;
    assert_eq!(json!(usage(&cluster).await), reports["usage"]);
}
