//! The archive of images, blobs, secrets, egress rules and usage that release 0.2.0 wrote, and its writer.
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

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use cluster_tests::{Cluster, ClusterOptions, eventually, run_command};
use serde_json::{Value, json};

use crate::cli::{json, run, text};
use crate::fixture_writer::pack;
use crate::{fixture, release, volume_fixture};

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

/// Writes `image.tar` with one text file into the directory `$0`, in the format of `docker save`.
const WRITE_IMAGE: &str = r#"
    cd "$0"; seq 2000 >data; tar --numeric-owner -cf layer.tar data
    printf '{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        $(sha256sum layer.tar | cut -c-64) >config.json
    echo '[{"Config":"config.json","RepoTags":["localhost:1/app:1"],"Layers":["layer.tar"]}]' >manifest.json
    tar -cf image.tar manifest.json config.json layer.tar"#;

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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes released/f2a14374-catalog.tar.gz"]
async fn manual_write_catalog_fixture() {
    assert!(!archive().exists(), "{} exists and must never be regenerated", archive().display());
    let mut cluster = prepare(false).await;
    let (folder, output) = (cluster.folder().to_owned(), tempfile::tempdir().unwrap());
    fs::write(folder.join("secrets.key"), sandkeeper_pki::generate_secrets_key().unwrap()).unwrap();
    fs::set_permissions(folder.join("secrets.key"), fs::Permissions::from_mode(0o600)).unwrap();
    cluster.set_binary(&release::THIRD.binary());
    cluster.start_all().await;
    populate(&mut cluster).await;

    let mut reports = json!({
        "time": UNIX_EPOCH.elapsed().unwrap().as_secs(),
        "usage": usage(&cluster).await,
        "agent_images": agent_images(&cluster).await,
    });
    for line in LISTINGS {
        reports[line] = listing(&cluster, line).await;
    }
    cluster.stop_node(0);
    reports["inspect"] = fixture::inspect(&cluster, "").await;
    fs::write(output.path().join("reports.json"), format!("{reports:#}")).unwrap();
    for name in ["n0", "store", "agent", "secrets.key", "app.tar"] {
        run("cp", &["-a", "--sparse=always", text(&folder.join(name)), text(output.path())]).await;
    }
    // A backup takes a snapshot, so it comes after the copy of the node's directory.
    cluster.start_node(0);
    cluster.wait_leader().await;
    cluster.cli(&format!("cluster backup {}", text(&output.path().join("backup.sk")))).await;
    pack(output.path(), &archive()).await;
}

async fn populate(cluster: &mut Cluster) {
    let folder = text(cluster.folder());
    run("sh", &["-ec", WRITE_IMAGE, folder]).await;
    for line in [
        &format!("image import {folder}/image.tar --name app:1"),
        &format!("agent image import {folder}/image.tar --data-dir {folder}/agent"),
        "secret set KEY --from-env VALUE",
        "egress policy set -n team --egress-allow *.example.com --egress-allow 192.0.2.0/24",
        "run --cpu 0.5 --memory 64MiB -- sleep 1",
        "cluster snapshot",
        "image tag app:1 app:stable",
        "image share app:stable",
        "secret set LATER --from-env VALUE",
        "template create secretive --secret-env VALUE -- exec sleep 600",
        "template create guarded --image app:1 --egress-allow api.test --egress-header api.test=X-Key:${secret:KEY} -- work",
        "run --cpu 0.25 --memory 32MiB -- sleep 1",
        &format!("image export app:1 {folder}/app.tar"),
    ] {
        let mut command = cluster.admin_command(line);
        command.env("VALUE", SECRET);
        let ended = run_command(command).await;
        assert_eq!(ended.code, Some(0), "{line}: {ended:#?}");
    }
    cluster.terminate_all().await;
    cluster.stop_agent(0);
    let cluster = &*cluster;
    eventually("the agent is lost, and can be removed", || async {
        let ended = cluster.try_cli("agents remove a0").await;
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
}
