//! Nodes that serve without a vote.

use cluster_tests::{Cluster, ClusterOptions, by_name, eventually, shell};
use sandkeeper_client::v1::{self, MemberRole};

async fn wait_role(cluster: &Cluster, name: &str, role: MemberRole, non_voter: bool) {
    eventually("the member has its role", || async {
        let members = cluster.client_of(&[0]).status().await.map_err(|error| error.to_string())?.members;
        let has_role = |member: &v1::Member| member.role() == role && member.non_voter == non_voter;
        let is_found = members.iter().any(|member| member.name == name && has_role(member));
        if is_found { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_non_voter_serves_and_gets_a_vote_only_when_it_restarts_without_the_flag() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    cluster.server_flags().push("--non-voter".to_owned());
    cluster.add_node().await;
    let name = cluster.nodes[1].name.clone();
    wait_role(&cluster, &name, MemberRole::Learner, true).await;
    cluster.cli(&format!("cluster add {}", cluster.nodes[1].peer)).await;
    assert_eq!(cluster.try_cli(&format!("cluster transfer-leader {name}")).await.code, Some(1));

    // A second voter that is down would stop this write.
    cluster.kill_node(1);
    cluster.client_of(&[0]).create(shell("web", "sleep 600")).await.unwrap();
    cluster.join_node(1);
    let through_it = cluster.client_of(&[1]);
    through_it.wait(by_name("web"), [v1::Phase::Running]).await.unwrap();
    through_it.list_processes(by_name("web")).await.unwrap();
    let status = cluster.cli("cluster status").await;
    assert!(status.contains(" non-voter ") && !status.contains("warning"), "{status}");
    wait_role(&cluster, &name, MemberRole::Learner, true).await;

    cluster.stop_node(1);
    cluster.server_flags().pop();
    cluster.join_node(1);
    wait_role(&cluster, &name, MemberRole::Voter, false).await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_non_voter_waits_for_a_cluster_version_whose_leaders_know_it() {
    let server_flags = vec!["--max-cluster-version=17".to_owned()];
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, server_flags, ..Default::default() }).await;
    *cluster.server_flags() = vec!["--non-voter".to_owned()];
    cluster.add_node().await;
    eventually("it explains why it waits", || async {
        let log = cluster.log_of(1);
        if log.contains("a non-voter needs cluster version 18") { Ok(()) } else { Err(log) }
    })
    .await;
    assert_eq!(cluster.client_of(&[0]).status().await.unwrap().members.len(), 1);
}
