//! The archive of images, blobs, secrets, egress rules and usage that release 0.2.0 wrote.
//!
//! ```text
//! n0/           a control node, with a snapshot and log entries after it
//! backup.sk     a backup of its final state
//! store/        its directory store, with the blobs of the image `app:1`
//! agent/        an agent's own image store, with the same image
//! secrets.key   the key of its secrets, which protects nothing else
//! app.tar       what `image export` wrote
//! reports.json  what the release printed for each of the commands below, and when
//! ```

use std::path::{Path, PathBuf};

use cluster_tests::{Cluster, ClusterOptions};
use serde_json::Value;

use crate::cli::{json, run, text};
use crate::volume_fixture;

/// The commands whose output does not depend on the time.
pub const LISTINGS: [&str; 5] = [
    "image list",
    "secret list",
    "egress policy get -n team",
    "template get guarded",
    "template get secretive",
];
/// The value of the named secret `KEY`, and of the variable `VALUE` in the template `secretive`.
pub const SECRET: &str = "sealed by 0.2.0";

/// The checked-in archive.
pub fn archive() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility/released/f2a14374-catalog.tar.gz")
}

/// One control node, one process agent and a directory store. Nothing is started yet.
pub async fn prepare(clocks: bool) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions { clocks, ..volume_fixture::options(1) }).await;
    let key = format!("--secrets-key-file={}", text(&cluster.folder().join("secrets.key")));
    cluster.server_flags().push(key);
    cluster
}

/// What a command prints, without the response header.
pub async fn listing(cluster: &Cluster, line: &str) -> Value {
    let mut listed = json(cluster, line).await;
    listed.as_object_mut().unwrap().remove("header");
    listed
}

/// The images in the agent's own store.
pub async fn agent_images(cluster: &Cluster) -> Value {
    let directory = cluster.folder().join("agent");
    let arguments = ["agent", "image", "list", "-o", "json", "--data-dir", text(&directory)];
    serde_json::from_str(&run(cluster.binary(), &arguments).await).unwrap()
}

/// The usage of sandboxes. That of storage keeps growing.
pub async fn usage(cluster: &Cluster) -> [f64; 3] {
    let usage = json(cluster, "usage --since 2026-12").await;
    ["sandbox_seconds", "cpu_seconds", "memory_byte_seconds"]
        .map(|field| usage["records"][0][field].as_f64().unwrap())
}
