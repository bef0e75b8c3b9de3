//! The binary under test opens a log and a backup of cluster version 17 that release 0.3.0 wrote.
//!
//! ```text
//! n0/            a control node without a snapshot, so its whole log is replayed
//! backup.sk      a backup of the same state
//! secrets.key    the key of its secrets, which protects nothing else
//! inspect.json   what `inspect --verify` reported
//! events.json    what `watch` printed
//! backup.json    what `cluster restore` reported of the backup
//! ```
//! The state has a saved container, a resized one with a mounted image, a fork of its files, a build with a disk limit, a
//! job with scores, a job that waits for its quota, an agent under pressure, a token with the grant `nesting`, and
//! templates with `--nesting`, `--show-limits` and `--always-pull`. The archive does not have the volume store.

use cluster_tests::Cluster;
use serde_json::Value;

use crate::cli::{run, text};
use crate::stored_data::assert_includes;
use crate::{catalog_fixture, fixture};

const ARCHIVE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility/released/cf1b3b5d-node.tar.gz");

async fn unpack() -> Cluster {
    let cluster = catalog_fixture::prepare(false).await;
    run("tar", &["--no-same-owner", "-xzf", ARCHIVE, "-C", text(cluster.folder())]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_has_the_released_digests_and_events() {
    let mut cluster = unpack().await;
    let verified = fixture::inspect(&cluster, "--verify").await;
    assert_includes("inspect", &verified, &fixture::read(&cluster, "inspect"));
    cluster.start_node(0);
    cluster.wait_leader().await;
    let released: Vec<Value> = fixture::read(&cluster, "events");
    let events = fixture::events(&cluster, 1, released.len() as u64).await;
    assert_includes("events", &events.into(), &released.into());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_restores_with_the_released_digests() {
    let mut cluster = unpack().await;
    cluster.nodes[0].data_dir = cluster.folder().join("restored");
    let mut released: Value = fixture::read(&cluster, "backup");
    released.as_object_mut().unwrap().remove("file");
    assert_includes("backup", &fixture::restore(&cluster).await, &released);
}
