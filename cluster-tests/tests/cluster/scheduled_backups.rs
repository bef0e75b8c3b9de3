//! The leader's backups to an object store.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cluster_tests::{Cluster, ClusterOptions, Ended, command_of, eventually, run_command, scrape};
use serde_json::Value;
use test_minio::Minio;

type Environment = [(String, String)];

async fn offline(arguments: &[&str], environment: &Environment) -> Ended {
    let mut command = command_of(cluster_tests::binary());
    command.args(arguments).envs(environment.iter().cloned());
    run_command(command).await
}

/// Waits until the store's backups satisfy `wanted`, and returns them.
async fn backups(store: &str, environment: &Environment, wanted: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    eventually("the store has the expected backups", || async {
        let listed = offline(&["cluster", "list-backups", store, "-o", "json"], environment).await;
        let list: Value = serde_json::from_str(&listed.stdout).map_err(|_| format!("{listed:?}"))?;
        let found = list["backups"].as_array().unwrap().clone();
        if wanted(&found) { Ok(found) } else { Err(listed.stdout) }
    })
    .await
}

async fn wait_metric(cluster: &Cluster, node: usize, name: &str) -> f64 {
    eventually(&format!("{name} is not 0"), || async {
        let value = scrape(&cluster.nodes[node].http).await?[&format!("sandkeeper_backup_{name}")];
        if value > 0.0 { Ok(value) } else { Err(cluster.log_of(node)) }
    })
    .await
}

/// Restores a backup from its URL, and checks that it has the listed revision.
async fn restore(cluster: &Cluster, backup: &Value, environment: &Environment) {
    let (url, data_dir) = (backup["url"].as_str().unwrap(), cluster.folder().join("restored"));
    let line =
        ["cluster", "restore", url, "--name", "n0", "-o", "json", "--data-dir", data_dir.to_str().unwrap()];
    let restored = offline(&line, environment).await;
    assert_eq!(restored.code, Some(0), "{restored:#?}");
    let restored: Value = serde_json::from_str(&restored.stdout).unwrap();
    for field in ["revision", "cluster_id", "bytes"] {
        assert_eq!(restored["backup"][field], backup[field], "{field}");
    }
}

fn flags(store: &str, interval: &str) -> Vec<String> {
    ["--backup-store", store, "--backup-interval", interval, "--backup-keep", "2"].map(str::to_owned).to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_keeps_the_schedule_prunes_and_retries() {
    let mut cluster = Cluster::prepare(ClusterOptions { agents: 0, ..ClusterOptions::default() }).await;
    let directory = cluster.folder().join("backups");
    let store = directory.to_str().unwrap();
    *cluster.server_flags() = flags(store, "1h");
    cluster.start_all().await;
    let first = backups(store, &[], |found| found.len() == 1).await;
    let file = first[0]["url"].as_str().unwrap().strip_prefix("file://").unwrap().to_owned();
    let taken = wait_metric(&cluster, cluster.wait_leader().await, "last_success_timestamp_seconds").await;

    // A new leader learns from the store that no backup is due.
    let next = cluster.follower().await;
    cluster.make_leader(next).await;
    let known = wait_metric(&cluster, next, "last_success_timestamp_seconds").await;
    assert_eq!(known as u64, taken as u64);
    assert_eq!(backups(store, &[], |_| true).await, first);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    restore(&cluster, &first[0], &[]).await;

    let hasty = cluster.follower().await;
    cluster.kill_node(hasty);
    *cluster.server_flags() = flags(store, "1s");
    cluster.start_node(hasty);
    cluster.make_leader(hasty).await;
    backups(store, &[], |found| found.len() == 2 && !found.contains(&first[0])).await;

    // The share is unmounted for a while.
    let marker = directory.join("sandkeeper-volume-store");
    fs::remove_file(&marker).unwrap();
    wait_metric(&cluster, hasty, "failures_total").await;
    cluster.cli("quota set -n team --sandboxes 7").await;
    let revision = cluster.client().revision().await.unwrap();
    fs::write(&marker, "").unwrap();
    backups(store, &[], |found| found.iter().any(|backup| backup["revision"].as_u64() >= Some(revision)))
        .await;
    assert!(cluster.log_of(hasty).contains("a scheduled backup failed"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs minio"]
async fn a_backup_in_s3_is_listed_and_restored() {
    let minio = Minio::start();
    let (store, environment) = (minio.url(), minio.environment());
    let options = ClusterOptions {
        nodes: 1,
        agents: 0,
        server_flags: flags(&store, "1h"),
        environment: environment.clone(),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options).await;
    let found = backups(&store, &environment, |found| found.len() == 1).await;
    restore(&cluster, &found[0], &environment).await;
}
