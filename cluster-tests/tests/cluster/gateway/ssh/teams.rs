//! Boxes from shared templates, and logins during rotations of tokens.

use cluster_tests::{Cluster, ClusterOptions};

use super::super::harness::Gateways;
use super::super::rotation::{BRIEF, RECHECKED, rotate, until_refused};
use super::harness::Person;

/// The person's key is registered with the token `tester`.
async fn start() -> (Cluster, Gateways, Person) {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.write_token_file(0, &gateways.own_token.clone());
    gateways.serve_ssh("--ssh-template=box").await;
    cluster.cli("template create box -- exec sleep 600").await;
    let ada = Person::new(&cluster, &gateways, "ada").await;
    cluster.cli_with_token(&gateways.token, &format!("ssh-key add {}", ada.public_key().display())).await;
    (cluster, gateways, ada)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn a_user_can_choose_only_a_shared_template() {
    let (cluster, _gateways, ada) = start().await;
    for name in ["rust", "private"] {
        cluster.cli(&format!("template create {name} -n platform --env KIND={name} -- exec sleep 600")).await;
    }
    cluster.cli("template share rust -n platform").await;
    for name in ["platform/private", "platform/missing", "default/box", "rust"] {
        let line = format!("spinup work --template {name}");
        ada.fails("", &line, 255, "is not a shared template; try platform/rust").await;
    }
    for _ in 0..2 {
        ada.run("spinup work --template platform/rust").await;
    }
    ada.run("true").await;
    ada.fails("", "spinup default --template platform/rust", 255, "exists with another template").await;

    cluster.cli("template unshare rust -n platform").await;
    ada.fails("", "spinup more --template platform/rust", 255, "is not a shared template").await;
    ada.run("spinup work --cold").await;
    assert_eq!(ada.run("connect work echo $KIND $SANDKEEPER_SANDBOX_NAMESPACE").await, "rust default\n");
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn keys_and_connections_outlive_rotations() {
    let (cluster, mut gateways, ada) = start().await;
    let shared = format!("-oControlPath={}", cluster.folder().join("ssh").display());
    let script = "echo open; until [ -e done ]; do sleep 0.1; done; echo survived; sleep 600";
    let session = ada.spawn(&format!("-M {shared}"), script);
    session.prints("open").await;

    rotate(&cluster, "tester", BRIEF).await;
    let own = rotate(&cluster, "gateway", BRIEF).await;
    until_refused(&cluster, &gateways.own_token).await;
    gateways.reload_token(0, &own).await;
    // Without a key, this can only be a new channel of the open connection.
    let flags = format!("{shared} -oPubkeyAuthentication=no");
    let channel = ada.try_run(&flags, &format!("sleep {}; touch done", RECHECKED.as_secs())).await;
    assert_eq!(channel.code, Some(0), "{channel:#?}");
    session.prints("survived").await;
    gateways.restart(0).await;
    ada.run("test -e done").await;
    cluster.terminate_all().await;
}
