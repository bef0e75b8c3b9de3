//! A call needs a valid token, and the history records whose it was.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, Raw, Security, by_name, eventually, refused, scrape, shell};
use sandkeeper_client::{Client, Code, v1};

fn options(security: Security) -> ClusterOptions {
    ClusterOptions { agents: 1, security, ..ClusterOptions::default() }
}

/// The denials that a node has counted, for any reason.
async fn denials(cluster: &Cluster, node: usize) -> u64 {
    let metrics = scrape(&cluster.nodes[node].http).await.unwrap();
    let denied = metrics.iter().filter(|(name, _)| name.starts_with("sandkeeper_access_denied_total"));
    denied.map(|(_, count)| *count as u64).sum()
}

async fn until_rejected(client: &Client) {
    eventually("the token is rejected", || async {
        match client.who_am_i().await {
            Err(error) if error.code() == Some(Code::Unauthenticated) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_expired_or_revoked_token_changes_nothing_and_is_counted() {
    let cluster = Cluster::start_with(options(Security::Secured)).await;
    let request = v1::CreateTokenRequest {
        name: "brief".into(),
        role: v1::Role::Admin.into(),
        ttl: Duration::from_secs(1).try_into().ok(),
        ..Default::default()
    };
    let expired = cluster.client().create_token(request).await.unwrap().token;
    let revoked = cluster.create_token("gone", v1::Role::Admin, "").await;
    let id = cluster.client_with_token(&revoked).create(shell("web", "sleep 600")).await.unwrap();
    cluster.wait_phase(&id.sandbox.unwrap().sandbox_id, v1::Phase::Running).await;
    cluster.revoke_token("gone").await;
    for node in cluster.running() {
        until_rejected(&cluster.client_with_token_of(&[node], &expired)).await;
        until_rejected(&cluster.client_with_token_of(&[node], &revoked)).await;
    }

    let before = cluster.settled_status().await;
    for node in cluster.running() {
        let counted = denials(&cluster, node).await;
        let none = Raw::dialed(&cluster.nodes[node].api, &cluster.dialer());
        let callers = [
            ("no token", none.clone()),
            ("an expired token", none.with_token(&expired)),
            ("a revoked token", none.with_token(&revoked)),
        ];
        for (what, raw) in callers {
            let terminate = v1::TerminateSandboxRequest { r#ref: Some(by_name("web")), ..Default::default() };
            let token = v1::CreateTokenRequest {
                name: "new".into(),
                role: v1::Role::Admin.into(),
                ..Default::default()
            };
            for refusal in [
                refused(what, raw.sandboxes().create_sandbox(shell("other", "sleep 600")).await),
                refused(what, raw.sandboxes().terminate_sandbox(terminate).await),
                refused(what, raw.sandboxes().list_sandboxes(v1::ListSandboxesRequest::default()).await),
                refused(what, raw.access().create_token(token).await),
            ] {
                refusal.is(Code::Unauthenticated, "UNAUTHENTICATED");
            }
        }
        assert_eq!(denials(&cluster, node).await, counted + 12);
    }
    assert_eq!(cluster.settled_status().await, before);
    for log in cluster.running().into_iter().map(|node| cluster.log_of(node)) {
        assert!(!log.contains(&expired) && !log.contains(&revoked), "a log contains a token");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_cluster_enforces_a_presented_token_and_records_its_principal() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..options(Security::Open) }).await;
    let user = cluster.client_with_token(&cluster.create_token("alice", v1::Role::User, "team").await);
    let viewer = cluster.client_with_token(&cluster.create_token("screen", v1::Role::Viewer, "").await);
    let gateway = cluster.client_with_token(&cluster.create_token("edge", v1::Role::Gateway, "").await);
    let elsewhere = v1::CreateSandboxRequest { namespace: "other".into(), ..shell("web", "sleep 600") };
    for denied in [
        user.create(elsewhere.clone()).await.map(drop),
        user.list_agents(v1::ReadOptions::default()).await.map(drop),
        viewer.create(elsewhere.clone()).await.map(drop),
    ] {
        assert_eq!(denied.unwrap_err().code(), Some(Code::PermissionDenied));
    }
    assert_eq!(denials(&cluster, 0).await, 3);
    cluster.client().create(elsewhere).await.unwrap();

    user.create(shell("own", "sleep 600")).await.unwrap();
    gateway.acting_for("team", "bob").unwrap().create(shell("lent", "sleep 600")).await.unwrap();
    let types = vec![v1::EventType::SandboxCreated.into()];
    let filter = v1::EventFilter { namespace: "team".into(), types, ..Default::default() };
    let events = user.events(v1::ListEventsRequest { filter: Some(filter), ..Default::default() }).await;
    let events = events.unwrap().events;
    let actors: Vec<_> = events.iter().map(|event| (event.name.as_str(), event.actor.as_str())).collect();
    assert_eq!(actors, [("own", "token alice"), ("lent", "token edge for bob")]);

    cluster.revoke_token("alice").await;
    assert_eq!(user.revision().await.unwrap_err().code(), Some(Code::Unauthenticated));
}
