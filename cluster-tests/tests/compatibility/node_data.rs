//! The binary under test opens the logs and backups that releases 0.3.0 and 0.4.0 wrote. Each archive has:
//!
//! ```text
//! n0/            a control node with its whole log
//! backup.sk      a backup of the same state
//! secrets.key    the key of its secrets, which protects nothing else
//! inspect.json   what `inspect --verify` reported
//! events.json    what `watch` printed
//! backup.json    what `cluster restore` reported of the backup
//! ```

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use cluster_tests::Cluster;
use serde_json::{Value, json};
use test_networks::alone;

use crate::cli::{self, flags, run, text};
use crate::stored_data::assert_includes;
use crate::{catalog_fixture, fixture};

/// The state has a saved container, a resized one with a mounted image, a fork of its files, a build with a disk limit, a
/// job with scores, a job that waits for its quota, an agent under pressure, a token with the grant `nesting`, and
/// templates with `--nesting`, `--show-limits` and `--always-pull`. The node has no snapshot, so its whole log is replayed.
const VERSION_17: &str = "cf1b3b5d-node.tar.gz";
/// The history has kept files, changes of the image that discard a disk and saved memory, host directories,
/// `--no-activity`, an idle timeout, reverse forwarding, `--boxes-of`, a long-lived join token and a scheduled backup.
///
/// ```text
/// store/           the volume store, with the files that the stopped sandbox `kept` has kept
/// revisions.json   what `inspect --at` reported, mostly of revisions before the node's snapshot
/// ```
const VERSION_18: &str = "4417dbac-node.tar.gz";

async fn unpack(archive: &str) -> Cluster {
    let cluster = catalog_fixture::prepare(false).await;
    let path = format!("{}/tests/compatibility/released/{archive}", env!("CARGO_MANIFEST_DIR"));
    run("tar", &["--no-same-owner", "-xzf", &path, "-C", text(cluster.folder())]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_has_the_released_digests_and_events() {
    for archive in [VERSION_17, VERSION_18] {
        let mut cluster = unpack(archive).await;
        let verified = fixture::inspect(&cluster, "--verify").await;
        assert_includes(archive, &verified, &fixture::read(&cluster, "inspect"));
        cluster.start_node(0);
        cluster.wait_leader().await;
        let released: Vec<Value> = fixture::read(&cluster, "events");
        let events = fixture::events(&cluster, 1, released.len() as u64).await;
        assert_includes(archive, &events.into(), &released.into());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_replays_to_the_released_states() {
    let cluster = unpack(VERSION_18).await;
    for released in fixture::read::<Vec<Value>>(&cluster, "revisions") {
        let option = format!("--at {}", released["revision"].as_str().unwrap());
        assert_includes(&option, &fixture::inspect(&cluster, &option).await, &released);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_restores_with_the_released_digests() {
    for archive in [VERSION_17, VERSION_18] {
        let mut cluster = unpack(archive).await;
        cluster.nodes[0].data_dir = cluster.folder().join("restored");
        let mut released: Value = fixture::read(&cluster, "backup");
        released.as_object_mut().unwrap().remove("file");
        assert_includes(archive, &fixture::restore(&cluster).await, &released);
    }
}

#[test]
#[ignore = "needs root and crun"]
fn kept_files_are_restored_exactly_and_replaced_by_the_next_commit() {
    alone(async || {
        let mut cluster = unpack(VERSION_18).await;
        // Root of a user namespace must reach the agent's directory.
        fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
        cluster.agents[0].flags.extend(flags("--runtime oci --allow-nesting"));
        cluster.start_all().await;
        cluster.cli("start kept --wait").await;
        assert_kept_files(&cluster).await;
        cluster.cli("stop kept --keep-files --wait").await;
        cluster.cli("start kept --wait").await;
        assert_kept_files(&cluster).await;
        cluster.terminate_all().await;
    });
}

async fn assert_kept_files(cluster: &Cluster) {
    assert_eq!(cluster.cli("files read kept:/srv/note").await, "kept by 0.4.0\n");
    // In the data of a nested engine, this name is no whiteout.
    assert_eq!(cluster.cli("files read kept:/var/lib/docker/.wh.data").await, "nested\n");
    // The sandbox has deleted its image's only file in this directory.
    let expected = json!([
        {
            "name": "note",
            "mode": 0o640,
            "uid": 1000,
            "gid": 1000,
            "modify_time": "1700000000123456789",
            "attributes": { "origin": "0.4.0" },
        },
        { "name": "sparse", "size_bytes": "8388612" },
    ]);
    assert_includes("files", &cli::json(cluster, "files list kept:/srv").await["files"], &expected);

    let layers = fs::read_dir(cluster.agents[0].data_dir.join("images/layers")).unwrap();
    let sparse = layers.filter_map(|layer| layer.unwrap().path().join("fs/srv/sparse").metadata().ok());
    let blocks = sparse.map(|file| file.blocks()).max().unwrap();
    assert!(blocks * 512 < 1 << 20, "the hole was filled");

    let mounts = cluster.cli("files read kept:/proc/mounts").await;
    let root = mounts.lines().find(|line| line.contains(" / ")).unwrap();
    let lower = root.split(',').find(|option| option.starts_with("lowerdir=")).unwrap();
    assert_eq!(lower.split(':').count(), 2, "expected the image's layer and one commit: {root}");
}
