//! Sandboxes that are paused when they expire, with real processes.

use cluster_tests::{Cluster, ClusterOptions, LONG, by_name, eventually};
use sandkeeper_client::v1::{self, Phase};
use tokio::net::TcpListener;
use tokio::time::timeout;

async fn get(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap()
}

async fn reaches(cluster: &Cluster, name: &str, phase: &str) {
    cluster.cli(&format!("wait {name} --for {phase} --deadline 1m")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_pauses_an_expired_sandbox_and_use_resumes_it() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..ClusterOptions::default() }).await;
    cluster.cli("template create base --warm-min 1 -- exec sleep 600").await;
    eventually("an instance is warm", || async {
        let phases = vec![Phase::Running.into()];
        let request = v1::ListSandboxesRequest { include_warm: true, phases, ..Default::default() };
        cluster.client().list(request).await.unwrap().sandboxes.pop().ok_or_else(String::new)
    })
    .await;
    let policy = "--ttl 1h --on-expiry suspend --paused-retention 1day";
    cluster.cli(&format!("create auto --template base {policy} --auto-resume")).await;
    cluster.cli(&format!("create manual --template base {policy}")).await;
    cluster.cli("create halted --template base --ttl 1h --on-expiry stop").await;
    assert!(get(&cluster, "auto").await.claimed);

    // The expiry passes while there is no quorum, so the agent is alone with it.
    let leader = cluster.wait_leader().await;
    let follower = cluster.follower().await;
    for name in ["auto", "manual", "halted"] {
        cluster.cli(&format!("update {name} --ttl 3s")).await;
    }
    let expiry = get(&cluster, "halted").await.expire_time;
    cluster.kill_node(leader);
    cluster.kill_node(follower);
    eventually("the expiry has passed", || async {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos();
        if now > u128::from(expiry.unsigned_abs()) { Ok(()) } else { Err(String::new()) }
    })
    .await;
    cluster.start_node(follower);
    assert_ne!(cluster.wait_leader().await, leader);
    for (name, phase) in [("auto", "suspended"), ("manual", "suspended"), ("halted", "stopped")] {
        reaches(&cluster, name, phase).await;
    }
    let retained_until = get(&cluster, "auto").await.expire_time;
    assert_eq!(get(&cluster, "halted").await.expire_time, 0);

    assert_eq!(cluster.cli("exec auto -- echo awake").await, "awake\n");
    let resumed = get(&cluster, "auto").await;
    assert_eq!((resumed.phase(), resumed.generation), (Phase::Running, 1));
    assert!(expiry < resumed.expire_time && resumed.expire_time < retained_until, "{resumed:?}");
    let refused = cluster.try_cli("exec manual -- true").await;
    assert!(refused.stderr.contains("sandkeeper resume"), "{refused:?}");
    cluster.cli("update manual --ttl 1s").await;
    reaches(&cluster, "manual", "gone").await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_closes_forwarded_connections_and_a_new_one_resumes() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let stop = "create bad --on-expiry stop --auto-resume -- true";
    cluster.try_cli(stop).await.failed_saying(&["auto_resume", "SUSPEND"]);
    cluster.try_cli("create bad --auto-resume -- true").await.failed_saying(&["on_expiry", "is required"]);
    cluster.cli("template create kept --on-expiry suspend --auto-resume -- true").await;
    assert!(cluster.cli("template get kept").await.contains("auto_resume"));
    cluster.cli("template update kept --unset on-expiry").await;
    assert!(!cluster.cli("template get kept").await.contains("auto_resume"));

    // Processes share the host's network, so the test can listen in the sandbox's place.
    let ports = test_ports::Ports::take(1);
    let listener = TcpListener::bind(&ports.addresses()[0]).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    cluster
        .cli(&format!("create web -p {port} --mode strong --on-expiry suspend --auto-resume -- sleep 600"))
        .await;
    let client = cluster.client();
    let (_writer, mut reader) = client.forward_port(by_name("web"), port).await.unwrap();
    cluster.cli("suspend web").await;
    assert!(!matches!(timeout(LONG, reader.next()).await.unwrap(), Ok(Some(_))));
    assert_eq!(get(&cluster, "web").await.phase(), Phase::Suspended);
    client.forward_port(by_name("web"), port).await.unwrap();
    assert_eq!(get(&cluster, "web").await.phase(), Phase::Running);
    cluster.terminate_all().await;
}
