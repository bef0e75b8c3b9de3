//! Clusters and archives for tests that run no container.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use cluster_tests::{Cluster, ClusterOptions, Ended, Security, VolumeOptions, run_command};
use sandkeeper_client::blob_digest;
use serde_json::{Value, json};

/// A cluster with a store and no agents.
pub fn options(nodes: usize, security: Security) -> ClusterOptions {
    ClusterOptions {
        nodes,
        agents: 0,
        security,
        volumes: Some(VolumeOptions::default()),
        ..Default::default()
    }
}

/// Writes an archive of `docker save` to `file` in the cluster's directory. Its layer need not be a tar file.
pub fn saved(cluster: &Cluster, file: &str, tags: &[&str], layer: &[u8]) -> PathBuf {
    let dir = tempfile::tempdir().unwrap();
    let rootfs = json!({"type": "layers", "diff_ids": [blob_digest(layer)]});
    let config = json!({"architecture": "amd64", "os": "linux", "rootfs": rootfs});
    let manifest = json!([{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}]);
    fs::write(dir.path().join("layer.tar"), layer).unwrap();
    fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    fs::write(dir.path().join("manifest.json"), manifest.to_string()).unwrap();
    let path = cluster.folder().join(file);
    let packed = Command::new("tar")
        .arg("-cf")
        .arg(&path)
        .args(["manifest.json", "config.json", "layer.tar"])
        .current_dir(&dir)
        .status();
    assert!(packed.unwrap().success());
    path
}

/// Runs a shell script in the directory of an open cluster. `sk` is the command line.
pub async fn script(cluster: &Cluster, script: &str) -> Ended {
    let mut shell = cluster_tests::command_of("/bin/sh".as_ref());
    shell.args(["-ec", &format!("sk() {{ \"$0\" \"$@\"; }}; {script}")]).arg(cluster.binary());
    shell.env("SANDKEEPER_SERVERS", &cluster.nodes[0].api).current_dir(cluster.folder());
    Box::pin(run_command(shell)).await
}

/// Returns the standard error of a command, which must have succeeded.
#[track_caller]
pub fn succeeded(ended: Ended) -> String {
    assert_eq!(ended.code, Some(0), "{ended:#?}");
    ended.stderr
}

/// The JSON output of a command.
pub async fn json_of(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&cluster.cli(&format!("-o json {line}")).await).unwrap()
}

/// The digest of an image.
pub async fn digest_of(cluster: &Cluster, name: &str) -> String {
    json_of(cluster, &format!("image get {name}")).await["image"]["digest"].as_str().unwrap().to_owned()
}
