//! A quota is decided together with the create.

use cluster_tests::{Cluster, ClusterOptions, Security, by_id, shell};
use futures::future::join_all;
use sandkeeper_client::v1;

#[tokio::test(flavor = "multi_thread")]
async fn racing_creates_through_three_nodes_fill_a_quota_exactly() {
    let cluster = Cluster::start_with(ClusterOptions {
        agents: 1,
        slots: 100,
        agent_flags: vec!["--runtime=simulated".into()],
        security: Security::Secured,
        ..ClusterOptions::default()
    })
    .await;
    let limits = Some(v1::QuotaLimits { sandboxes: Some(10), ..Default::default() });
    let quota = v1::SetQuotaRequest { namespace: "team".into(), limits, ..Default::default() };
    cluster.client().set_quota(quota).await.unwrap();
    let token = cluster.create_token("alice", v1::Role::User, "team").await;
    let clients = [0, 1, 2].map(|node| cluster.client_with_token_of(&[node], &token));

    let creates = (0..64).map(|number| clients[number % 3].create(shell(&format!("s{number}"), "sleep 600")));
    let (created, rejected): (Vec<_>, Vec<_>) = join_all(creates).await.into_iter().partition(Result::is_ok);
    assert_eq!(created.len(), 10);
    for error in rejected.into_iter().map(Result::unwrap_err) {
        let refusal = error.refusal().unwrap_or_else(|| panic!("{error}"));
        assert_eq!((refusal.reason.as_deref(), refusal.retry_after), (Some("QUOTA_EXCEEDED"), None));
    }
    for client in &clients {
        assert_eq!(client.list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes.len(), 10);
        let quotas = client.get_quota("team", v1::ReadOptions::default()).await.unwrap().quotas;
        assert_eq!(quotas[0].used.unwrap().sandboxes, 10);
    }

    // Other namespaces are unaffected, and a removed sandbox frees its share.
    cluster.client().create(shell("elsewhere", "sleep 600")).await.unwrap();
    let id = created.into_iter().flatten().next().unwrap().sandbox.unwrap().sandbox_id;
    let terminate = v1::TerminateSandboxRequest { r#ref: Some(by_id(&id)), ..Default::default() };
    clients[0].terminate(terminate).await.unwrap();
    clients[0].wait(by_id(&id), [v1::Phase::Gone]).await.unwrap();
    clients[1].create(shell("next", "sleep 600")).await.unwrap();
    clients[2].create(shell("too-many", "sleep 600")).await.unwrap_err();
    cluster.wait_identical().await;
}
