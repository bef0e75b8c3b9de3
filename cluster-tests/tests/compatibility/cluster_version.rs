//! The cluster version during a rolling upgrade. `--max-cluster-version` makes a node act as an older one.

use cluster_tests::{Cluster, ClusterOptions, eventually};

use crate::cli::flags;

/// Waits until every running node is at the newest cluster version that it supports, and returns that version.
pub async fn wait_newest(cluster: &Cluster) -> u64 {
    cluster.wait_leader().await;
    let mut newest = 0;
    for node in cluster.running() {
        newest = eventually("the cluster version rises", || async {
            let status = cluster.client_of(&[node]).status().await.map_err(|error| error.to_string())?;
            let (current, supported) = (status.cluster_version, status.reads_cluster_version);
            if current == supported {
                Ok(current)
            } else {
                Err(format!("n{node} is at {current} of {supported}"))
            }
        })
        .await;
    }
    newest
}

/// Waits until a node logs a line with all these words.
pub async fn wait_logged(cluster: &Cluster, node: usize, words: &[&str]) {
    eventually(&format!("n{node} logs {words:?}"), || async {
        let log = cluster.log_of(node);
        if mentions(&log, words) { Ok(()) } else { Err(log) }
    })
    .await;
}

fn mentions(text: &str, words: &[&str]) -> bool {
    text.to_lowercase().lines().any(|line| words.iter().all(|word| line.contains(word)))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_version_rises_only_after_the_last_node_is_upgraded() {
    let server_flags = flags("--max-cluster-version 2");
    let mut cluster = Cluster::start_with(ClusterOptions { server_flags, ..ClusterOptions::default() }).await;
    assert_eq!(wait_newest(&cluster).await, 2);

    cluster.server_flags().clear();
    for index in 0..2 {
        cluster.kill_node(index);
        cluster.start_node(index);
        cluster.wait_ready().await;
    }
    // An upgraded leader reports the node that holds the version back.
    cluster.make_leader(0).await;
    wait_logged(&cluster, 0, &["n2", "version 2"]).await;
    assert_eq!(cluster.client_of(&[0]).status().await.unwrap().cluster_version, 2);
    let status = cluster.cli("cluster status").await;
    assert!(mentions(&status, &["upgrade", "n2"]), "{status}");

    cluster.kill_node(2);
    cluster.start_node(2);
    let newest = wait_newest(&cluster).await;
    assert!(newest > 2);

    // A node that supports only the previous version cannot join.
    *cluster.server_flags() = flags(&format!("--max-cluster-version {}", newest - 1));
    cluster.add_node().await;
    wait_logged(&cluster, 3, &["upgrade", &format!("version {newest}")]).await;
    cluster.kill_node(3);
    assert_eq!(cluster.client_of(&[0]).status().await.unwrap().members.len(), 3);
    cluster.assert_nobody_diverged();
}
