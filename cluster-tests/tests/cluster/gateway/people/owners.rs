//! Owners in the command line and over SSH.

use serde_json::Value;

use super::issuer::Issuer;
use super::start;
use crate::gateway::harness::Gateways;
use crate::gateway::ssh::harness::Person;

#[tokio::test(flavor = "multi_thread")]
async fn owners_are_shown_and_a_transfer_moves_access() {
    let mut cluster = start(1).await;
    let issuer = Issuer::add(&cluster, "").await;
    let ann = issuer.login(&cluster, "ann", "eng").await;
    let bob = issuer.login(&cluster, "bob", "eng").await;
    cluster.cli_with_token(&ann, "create anns --mode strong -- exec sleep 600").await;
    cluster.cli_with_token(&bob, "create bobs --mode strong -- exec sleep 600").await;
    cluster.kill_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
    let names = async |token: &str, flags: &str| {
        let listed: Value =
            serde_json::from_str(&cluster.cli_with_token(token, &format!("list -o json {flags}")).await)
                .unwrap();
        let names =
            listed["sandboxes"].as_array().into_iter().flatten().map(|one| one["name"].as_str().unwrap());
        names.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(names(&bob, "").await, "anns bobs");
    assert_eq!(names(&bob, "--mine").await, "bobs");
    assert_eq!(names(&bob, "--owner corp:id-ann").await, "anns");
    for line in ["get anns", "list", "usage --by-owner", "owner list"] {
        let shown = cluster.cli(line).await;
        assert!(shown.contains("ann@example.com"), "{line}: {shown}");
    }

    cluster.cli("namespace set default --private").await;
    assert_eq!(names(&bob, "").await, "bobs");
    cluster
        .try_cli("owner transfer anns --to cy@example.com")
        .await
        .failed_saying(&["no owner has this name"]);
    cluster.cli("owner transfer anns --to bob@example.com").await;
    assert_eq!((names(&ann, "").await.as_str(), names(&bob, "").await.as_str()), ("", "anns bobs"));
    assert_eq!(cluster.cli_with_token(&bob, "exec anns -- echo mine").await, "mine\n");
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn the_keys_of_a_person_reach_the_same_boxes_until_a_transfer() {
    let cluster = start(1).await;
    let issuer = Issuer::add(&cluster, "").await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box").await;
    cluster.cli("template create box -- exec sleep 600").await;
    cluster.cli("namespace set default --private").await;
    let mut keys = Vec::new();
    for (name, machine) in [("ann", "laptop"), ("ann", "desktop"), ("bob", "tablet")] {
        let key = Person::new(&cluster, &gateways, machine).await;
        let token = issuer.login(&cluster, name, "eng").await;
        cluster.cli_with_token(&token, &format!("ssh-key add {}", key.public_key().display())).await;
        keys.push((key, token));
    }
    let [(laptop, ann), (desktop, _), (tablet, bob)] = &keys[..] else { unreachable!() };
    laptop.run("echo note >note").await;
    assert_eq!(desktop.run("cat note").await, "note\n");
    tablet.run("test ! -e note").await;
    let name = laptop.run("echo $SANDKEEPER_SANDBOX_NAME").await;
    let read = format!("exec {name} -- cat note");
    assert_eq!(cluster.cli_with_token(ann, &read).await, "note\n");
    assert!(cluster.try_cli_with_token(bob, &read).await.stderr.contains("there is no sandbox"));

    let mut session = desktop.spawn("", "echo open; sleep 600");
    session.prints("open").await;
    cluster.cli(&format!("owner transfer {name} --to bob@example.com")).await;
    assert_ne!(session.process.wait(), Some(0));
    assert_eq!(cluster.cli_with_token(bob, &read).await, "note\n");
    assert_ne!(laptop.try_run("", "cat note").await.stdout, "note\n");
    cluster.terminate_all().await;
}
