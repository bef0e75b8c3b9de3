//! The audit log has every change, and tokens show their use.

use cluster_tests::{LONG, eventually_for};
use sandkeeper_client::v1;

use super::issuer::Issuer;
use super::start;
use crate::teams::audit::logged;

#[tokio::test(flavor = "multi_thread")]
async fn each_change_is_logged_with_its_principal_and_address() {
    let cluster = start(1).await;
    let boss = Issuer::add(&cluster, "").await.login(&cluster, "boss", "ops").await;
    let changes = [
        ("token create ci --role user -n default", "token.create, object=ci"),
        ("token rotate ci", "token.rotate, object=ci"),
        ("create web --mode strong -- exec sleep 600", "sandbox.create, sandbox=web"),
        ("owner transfer web --to ci", "owner.transfer"),
        ("terminate web", "sandbox.terminate"),
        ("token revoke ci", "token.revoke, object=ci"),
        ("template create box -- exec sleep 600", "template.create, object=box"),
        ("quota set -n default --sandboxes 5", "quota.set, namespace=default"),
        ("namespace set default --private", "namespace.set, namespace=default"),
        ("agents cordon a0", "agent.cordon, agent=a0"),
        ("owner offboard corp:id-ann", "owner.offboard, owner=corp:id-ann"),
        ("issuer remove corp", "issuer.delete, object=corp"),
    ];
    for (line, fields) in changes {
        cluster.cli_with_token(&boss, line).await;
        let fields =
            format!("action={fields}, outcome=allowed, principal=login boss@example.com (corp:id-boss)");
        let line = logged(|| cluster.log_of(0), &fields).await;
        assert!(line.contains("remote=\"127.0.0.1:"), "{line}");
    }
    logged(|| cluster.log_of(0), "action=sign-in, outcome=allowed").await;
    let history = cluster.cli("history --access").await;
    assert!(history.contains("corp:id-boss") && history.contains("corp:id-ann"), "{history}");
    assert!(!cluster.log_of(0).contains(&boss));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits a minute, for which a node collects uses"]
async fn a_token_shows_its_last_use() {
    let cluster = start(3).await;
    cluster.create_token("idle", v1::Role::Viewer, "").await;
    let token = cluster.create_token("busy", v1::Role::Viewer, "").await;
    cluster.client_with_token_of(&[0], &token).list(v1::ListSandboxesRequest::default()).await.unwrap();
    eventually_for(3 * LONG, "the use is recorded", || async {
        let tokens = cluster.client_of(&[1]).list_tokens(v1::ReadOptions::default()).await.unwrap().tokens;
        let used: Vec<_> =
            tokens.iter().filter(|token| token.last_use_time != 0).map(|token| &token.name).collect();
        if used == ["busy"] { Ok(()) } else { Err(format!("{tokens:?}")) }
    })
    .await;
}
