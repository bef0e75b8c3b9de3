//! Who may log in, and which boxes they get.

use std::collections::BTreeSet;

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions};
use futures::future::join_all;
use sandkeeper_client::v1;
use test_ports::Ports;

use super::super::harness::Gateways;
use super::super::monitoring::wait_samples;
use super::harness::{Person, generate_key, reaches, read};

async fn start(gateways: usize) -> (Cluster, Gateways) {
    let options = ClusterOptions { nodes: 1, agents: 1, slots: 32, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    let gateways = Gateways::prepare(&cluster, gateways).await;
    (cluster, gateways)
}

async fn boxes(cluster: &Cluster) -> Vec<v1::Sandbox> {
    cluster.client().list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn with_open_signup_each_key_gets_exactly_one_box() {
    let (cluster, mut gateways) = start(2).await;
    gateways
        .serve_ssh("--ssh-template=shared/box --ssh-open-signup --ssh-signup-boxes=2 --ssh-signup-rate=12")
        .await;
    let ports = [0, 1].map(|index| gateways.ssh_address(index).port());
    let person = async |name: String| Person::new(&cluster, &gateways, &name).await;
    let ada = person("ada".into()).await;
    ada.fails("", "true", 255, "the template box does not exist yet").await;
    cluster.cli("template create box -n shared --warm-min 3 -- exec sleep 600").await;

    let ten = join_all((0..10).map(|number| person(format!("key{number}")))).await;
    join_all(
        ten.iter().zip(0..).map(async |(person, number)| person.run(&format!("echo {number} > mine")).await),
    )
    .await;
    let namespaces: BTreeSet<_> =
        boxes(&cluster).await.into_iter().map(|sandbox| sandbox.namespace).collect();
    assert_eq!((boxes(&cluster).await.len(), namespaces.len()), (10, 10));
    let files = join_all(ten.iter().map(async |person| person.at(ports[1]).run("cat mine").await)).await;
    assert_eq!(files.concat(), "0\n1\n2\n3\n4\n5\n6\n7\n8\n9\n");

    // Simultaneous first logins, which also sign up, at two gateways.
    let twin = person("twin".into()).await;
    join_all(ports.map(async |port| twin.at(port).run("echo here >> visits").await)).await;
    assert_eq!(twin.run("cat visits").await, "here\nhere\n");
    assert_eq!(boxes(&cluster).await.len(), 11);
    assert_eq!(read(&ada.known_hosts()).lines().collect::<BTreeSet<_>>().len(), 1, "there is one host key");

    twin.run("spinup second").await;
    twin.fails("", "spinup third", 255, "quota").await;
    twin.run("remove second").await;
    twin.run("spinup third").await;

    // The second gateway has signed up at most one key, and the first one 11 or 12.
    person("last".into()).await.try_run("", "whoami").await;
    person("late".into()).await.fails("", "whoami", 255, "too many new keys").await;

    let tenant = Person::registered(&cluster, &gateways, "tenant").await;
    assert!(tenant.try_run("", "true").await.stderr.contains("created box default in namespace default"));
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn only_registered_keys_log_in_and_they_reach_only_their_own_boxes() {
    let (cluster, mut gateways) = start(2).await;
    let host_key = generate_key(&cluster, "host", "ed25519").await;
    gateways.flags[1].push("--ssh-login-rate=1".to_owned());
    let ports = Ports::take(1);
    let metrics = ports.socket(0).to_string();
    gateways.flags[0].push(format!("--listen-metrics={metrics}"));
    gateways.serve_ssh(&format!("--ssh-template=box --ssh-host-key-file={}", host_key.display())).await;
    cluster.cli("template create box -- exec sleep 600").await;
    let person = async |name| Person::registered(&cluster, &gateways, name).await;
    let (ada, bob, gone) = tokio::join!(person("ada"), person("bob"), person("gone"));

    let session = gone.spawn("", "echo ready; sleep 600");
    session.prints("ready").await;
    wait_samples(&metrics, &[("gateway_ssh_sessions", 1)]).await;
    cluster.cli(&format!("ssh-key remove {}", gone.public_key().display())).await;
    gone.fails("", "true", 255, "Permission denied (publickey)").await;
    let logins =
        [r#"gateway_ssh_logins_total{outcome="ok"}"#, r#"gateway_ssh_logins_total{outcome="failed"}"#];
    wait_samples(&metrics, &logins.map(|name| (name, 1))).await;
    let public_host_key = read(&host_key.with_extension("key.pub"));
    assert!(read(&ada.known_hosts()).contains(public_host_key.split(' ').nth(1).unwrap()));

    let unknown = Person::new(&cluster, &gateways, "unknown").await;
    unknown.fails("", "true", 255, "Permission denied (publickey)").await;
    ada.fails("-oPreferredAuthentications=password", "true", 255, "Permission denied (publickey)").await;
    let mut rsa = ada.clone();
    rsa.key = generate_key(&cluster, "rsa", "rsa -b 2048").await;
    rsa.register(&cluster).await;
    rsa.run("help").await;
    rsa.fails("-oPubkeyAcceptedAlgorithms=ssh-rsa", "help", 255, "Permission denied").await;

    ada.run("spinup work").await;
    let work = ada.sandbox(&cluster, "work").await;
    cluster.cli("create plain -- exec sleep 600").await;
    for name in ["work", &work.name, "plain"] {
        bob.fails("", &format!("connect {name} true"), 255, "you have no box named").await;
    }
    bob.fails("", &format!("connect {} true", work.sandbox_id), 2, "not a valid box name").await;
    bob.fails("", "remove work", 255, "you have no box named work").await;
    bob.fails("-l box+work", "true", 255, "you have no box named work").await;
    cluster.cli(&format!("create box-{}-planted -- exec sleep 600", bob.id().await)).await;
    bob.fails("", "connect planted true", 255, "is not your box").await;
    assert_eq!(bob.run("list").await.lines().count(), 1);

    let limited = ada.at(gateways.ssh_address(1).port());
    limited.run("help").await;
    limited.fails("", "help", 255, "too many logins from your address").await;

    session.prints("your key was removed").await;
    wait_samples(&metrics, &[("gateway_ssh_sessions", 0)]).await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn a_key_that_somebody_else_registers_still_leads_its_owner_home() {
    let (cluster, mut gateways) = start(2).await;
    gateways.flags[1].push("--ssh-open-signup".to_owned());
    gateways.serve_ssh("--ssh-template=box").await;
    let owner = cluster.create_token("owner", v1::Role::User, "home").await;
    let other = cluster.create_token("other", v1::Role::User, "elsewhere").await;
    // The copy has no private key next to it.
    let copy = cluster.folder().join("copy.pub");
    let add_copy = async |person: &Person| {
        std::fs::copy(person.public_key(), &copy).unwrap();
        cluster.try_cli_with_token(&other, &format!("ssh-key add {}", copy.display())).await
    };

    let mut ada = Person::new(&cluster, &gateways, "ada").await;
    for (name, kind) in [("rsa", "rsa -b 2048"), ("ecdsa", "ecdsa"), ("ed25519", "ed25519")] {
        ada.key = generate_key(&cluster, name, kind).await;
        assert!(add_copy(&ada).await.stderr.contains("ssh ns+elsewhere@HOST"));
        ada.fails("", "whoami", 255, "Permission denied (publickey)").await;
        cluster.cli_with_token(&owner, &format!("ssh-key add {}", ada.public_key().display())).await;
        add_copy(&ada).await.failed_saying(&["another namespace"]);
        assert!(ada.run("whoami").await.contains("home"));
    }

    // An unverified key serves a login that asks for its namespace. The client's next key or a signup serves any other.
    let bob = Person::new(&cluster, &gateways, "bob").await;
    assert_eq!(add_copy(&bob).await.code, Some(0));
    assert!(bob.try_run("-l ns+elsewhere", "whoami").await.stdout.contains("elsewhere"));
    bob.fails("-l ns+home", "whoami", 255, "Permission denied (publickey)").await;
    assert!(ada.try_run(&format!("-i {}", bob.key.display()), "whoami").await.stdout.contains("home"));
    assert!(bob.at(gateways.ssh_address(1).port()).run("whoami").await.contains("ssh-"));

    let public_key = read(&ada.public_key());
    let forged = v1::AddSshKeyRequest { public_key, signature: "x".to_owned(), ..Default::default() };
    let error = cluster.client_with_token(&other).add_ssh_key(forged).await.unwrap_err();
    assert!(error.to_string().contains("signature"), "{error}");

    // The key and its connections end with the token that added it.
    cluster.cli("template create box -- exec sleep 600").await;
    let session = ada.spawn("", "echo ready; sleep 600");
    session.prints("ready").await;
    cluster.revoke_token("owner").await;
    session.prints("your key was removed").await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and OpenSSH"]
async fn a_login_warns_of_a_lifetime_and_starts_a_box_that_it_has_stopped() {
    let volumes = Some(VolumeOptions::default());
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, volumes, ..Default::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box").await;
    cluster.cli("template create box --home-size 16MiB -- exec sleep 600").await;
    cluster.cli("quota set --default --max-ttl 1h").await;
    let ada = Person::registered(&cluster, &gateways, "ada").await;
    let first = ada.try_run("", "echo thesis > $HOME/work").await;
    assert!(first.stderr.contains("its files will be deleted at"), "{first:#?}");

    cluster.cli("quota set --default --max-ttl 10s --on-expiry stop").await;
    reaches(&cluster, &boxes(&cluster).await[0], v1::Phase::Stopped).await;
    let second = ada.try_run("", "cat $HOME/work").await;
    assert!(second.stdout == "thesis\n" && !second.stderr.contains("deleted"), "{second:#?}");
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn a_person_keeps_their_boxes_with_another_key_and_other_labels() {
    let (cluster, mut gateways) = start(1).await;
    gateways.serve_ssh("--ssh-template=box").await;
    cluster.cli("template create box -- exec sleep 600").await;
    let laptop = Person::registered(&cluster, &gateways, "laptop").await;
    let desktop = Person::new(&cluster, &gateways, "desktop").await;
    laptop.run("echo kept >note").await;
    let name = laptop.sandbox(&cluster, "default").await.name;
    let first = laptop.public_key().display().to_string();
    cluster.cli(&format!("ssh-key add {} --boxes-of {first}", desktop.public_key().display())).await;
    for change in ["--label team=a", "--no-labels"] {
        cluster.cli(&format!("update {name} {change}")).await;
        assert_eq!(desktop.run("cat note").await, "kept\n");
    }
    desktop.run("spinup work").await;
    assert_eq!(laptop.run("list").await.lines().count(), 3);

    cluster.cli(&format!("ssh-key remove {first}")).await;
    laptop.fails("", "true", 255, "Permission denied (publickey)").await;
    assert_eq!(desktop.run("cat note").await, "kept\n");
    cluster.terminate_all().await;
}
