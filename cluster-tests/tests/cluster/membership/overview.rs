//! What an operator sees of the members: their table, their metrics, and their changes in the audit log.

use cluster_tests::{Cluster, ClusterOptions, Security, eventually, scrape};

use super::{options, strong};
use crate::teams::audit::logged;

/// Waits until node 0 shows the member with this status, and returns its lag.
async fn wait_status(cluster: &Cluster, member: &str, status: &str) -> u64 {
    eventually(&format!("{member} is {status}"), || async {
        let table =
            cluster.try_cli(&format!("cluster members --servers {}", cluster.nodes[0].api)).await.stdout;
        let row =
            table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>()).find(|row| row[0] == member);
        row.filter(|row| row[6] == status).map(|row| row[7].parse().unwrap()).ok_or_else(|| table.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_shows_who_is_down_and_who_has_no_vote() {
    let mut cluster = Cluster::start_with(options(Security::Open)).await;
    cluster.make_leader(1).await;
    cluster.server_flags().push("--non-voter".to_owned());
    cluster.add_node().await;
    wait_status(&cluster, "n3", "UP(non-voter)").await;
    wait_status(&cluster, "n2", "UP").await;

    cluster.kill_node(2);
    cluster.client_of(&[0]).create(strong("web")).await.unwrap();
    eventually("the dead voter lags", || async { wait_status(&cluster, "n2", "DOWN").await > 0 }).await;
    let metric = async |name: &str, member: &str| {
        let metrics = scrape(&cluster.nodes[0].http).await.unwrap();
        metrics.get(&format!("sandkeeper_raft_member_{name}{{member=\"{member}\"}}")).copied()
    };
    assert_eq!([metric("up", "n1").await, metric("up", "n2").await], [Some(1.0), Some(0.0)]);
    assert!(metric("lag_entries", "n2").await.unwrap() > 0.0);

    cluster.client_of(&[0]).remove_member("n2").await.unwrap();
    eventually("its metrics are gone", || async { metric("up", "n2").await.is_none() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_the_membership_are_in_the_audit_log() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..options(Security::Secured) }).await;
    cluster.add_node().await;
    let log = || cluster.log_of(0);
    for change in ["added", "promoted"] {
        logged(log, &format!("action=membership, change={change}, member=n1")).await;
    }
    cluster.client_of(&[0]).remove_member("n1").await.unwrap();
    logged(log, "action=member.remove, outcome=allowed, principal=certificate admin/admin, member=n1").await;
    logged(log, "action=membership, change=removed, member=n1").await;
}
