//! Suspend, resume and idle timeouts, with real processes.

use std::path::Path;
use std::process::Stdio;

use cluster_tests::{Cluster, ClusterOptions, Cut, LONG, by_name, eventually, shell};
use futures::StreamExt as _;
use sandkeeper_client::v1;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

fn size(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |file| file.len())
}

async fn grows(path: &Path, beyond: u64) {
    eventually("the file grows", || async {
        if size(path) > beyond { Ok(()) } else { Err(format!("{beyond} bytes")) }
    })
    .await;
}

/// A sandbox with an idle timeout.
fn sleeper(name: &str, seconds: i64, action: v1::IdleAction) -> v1::CreateSandboxRequest {
    let timeout = Some(prost_types::Duration { seconds, nanos: 0 });
    v1::CreateSandboxRequest {
        idle: Some(v1::IdlePolicy { timeout, action: action.into() }),
        ..shell(name, "sleep 600")
    }
}

async fn reaches(cluster: &Cluster, name: &str, phase: &str) {
    cluster.cli(&format!("wait {name} --for {phase} --deadline 1m")).await;
}

async fn suspended(cluster: &Cluster) -> Vec<String> {
    let table = cluster.cli("list --phase suspended").await;
    table.lines().skip(1).filter_map(|row| row.split(' ').next()).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_sandbox_stays_frozen_through_failures_until_it_is_resumed_or_expires() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..ClusterOptions::default() }).await;
    let count = cluster.folder().join("count");
    let script = format!("echo begun; while :; do echo >> {}; sleep 0.01; done", count.display());
    cluster.cli(&format!("create counter -- {script}")).await;
    cluster.cli("create brief -- sleep 600").await;
    for name in ["counter", "brief"] {
        reaches(&cluster, name, "running").await;
    }
    grows(&count, 0).await;

    // The command warns until the agent has confirmed the freeze.
    let table = eventually("both are frozen", || async {
        let ended = cluster.try_cli("suspend counter brief").await;
        if ended.stderr.is_empty() { Ok(ended.stdout) } else { Err(ended.stderr) }
    })
    .await;
    assert_eq!(table.matches("SUSPENDED").count(), 2, "{table}");
    let frozen_at = size(&count);
    assert!(cluster.cli("get counter").await.contains("keeps its memory and its allocation"));
    let refused = cluster.try_cli("exec counter -- true").await;
    assert!(refused.code == Some(125) && refused.stderr.contains("sandkeeper resume"), "{refused:?}");
    cluster.try_cli("wait counter").await.failed_saying(&["counter is SUSPENDED"]);
    cluster.try_cli("suspend missing counter").await.failed_saying(&["missing"]);

    cluster.kill_agent(0);
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    cluster.start_agent(0);
    cluster.wait_leader().await;
    cluster.cli("update brief --ttl 1s").await;
    reaches(&cluster, "brief", "gone").await;
    assert_eq!(cluster.cli("logs counter").await, "begun\n");
    assert_eq!(suspended(&cluster).await, ["counter"]);
    assert_eq!(size(&count), frozen_at);

    assert!(cluster.cli("resume counter").await.contains("RUNNING"));
    assert_eq!(cluster.cli("exec counter -- echo awake").await, "awake\n");
    grows(&count, frozen_at).await;
    cluster.cli("suspend counter").await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_sandbox_that_nobody_is_connected_to_is_suspended_or_stopped() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    // Processes share the host's network, so the test can listen in the sandbox's place.
    let ports = test_ports::Ports::take(1);
    let listener = TcpListener::bind(&ports.addresses()[0]).await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut connection = TcpStream::connect(address).await.unwrap();
    // A client that has only closed its sending side is still connected.
    connection.shutdown().await.unwrap();
    let busy = v1::CreateSandboxRequest {
        network: v1::NetworkMode::Host.into(),
        exposed_ports: vec![address.port().into()],
        ..sleeper("busy", 1, v1::IdleAction::Suspend)
    };
    let client = cluster.client();
    client.create(busy).await.unwrap();
    reaches(&cluster, "busy", "running").await;
    client.create(sleeper("unused", 2, v1::IdleAction::Unspecified)).await.unwrap();
    reaches(&cluster, "unused", "suspended").await;
    assert_eq!(suspended(&cluster).await, ["unused"], "a connection to a published port is use");

    let begun = cluster.folder().join("begun");
    let mut exec = tokio::process::Command::from(
        cluster.command(&format!("exec -i busy -- echo > {}; cat", begun.display())),
    );
    let mut exec = exec.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    grows(&begun, 0).await;
    drop((connection, listener));
    cluster.cli("resume unused").await;
    client.create(sleeper("stopping", 2, v1::IdleAction::Stop)).await.unwrap();
    reaches(&cluster, "stopping", "stopped").await;
    reaches(&cluster, "unused", "suspended").await;
    assert_eq!(suspended(&cluster).await, ["unused"], "an open exec is use");

    assert!(exec.wait().await.unwrap().success());
    reaches(&cluster, "busy", "suspended").await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_report_from_before_a_resume_does_not_shorten_the_timeout() {
    let options = ClusterOptions { nodes: 1, agents: 1, proxies: true, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    cluster.client().create(sleeper("web", 1, v1::IdleAction::Suspend)).await.unwrap();
    let types =
        [v1::EventType::SandboxRunning, v1::EventType::SandboxSuspended, v1::EventType::SandboxResumed];
    let filter = v1::EventFilter { types: types.map(Into::into).into(), ..Default::default() };
    let mut events = std::pin::pin!(cluster.client().watch(1, filter).into_events());
    let mut next_time = async || timeout(LONG, events.next()).await.unwrap().unwrap().unwrap().time;
    let _running = next_time().await;

    // The agent does not learn of the suspend, so its last report keeps saying that the sandbox is idle.
    cluster.cut(0, Cut::ToAgent);
    let _suspended = next_time().await;
    cluster.cli("resume web").await;
    cluster.cut(0, Cut::Nothing);
    let (resumed, suspended) = (next_time().await, next_time().await);
    assert!(suspended - resumed >= 1_000_000_000, "suspended again after {} ns", suspended - resumed);
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_files_and_forwards_wake_an_idle_sandbox_but_reads_do_not() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let ports = test_ports::Ports::take(1);
    let listener = TcpListener::bind(&ports.addresses()[0]).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let client = cluster.client().with_deadline(LONG);
    let served = v1::CreateSandboxRequest {
        network: v1::NetworkMode::Host.into(),
        exposed_ports: vec![port.into()],
        ..sleeper("served", 1, v1::IdleAction::Suspend)
    };
    for create in
        [served, sleeper("frozen", 1, v1::IdleAction::Suspend), sleeper("stopped", 1, v1::IdleAction::Stop)]
    {
        client.create(create).await.unwrap();
    }
    for (name, phase) in [("served", "suspended"), ("frozen", "suspended"), ("stopped", "stopped")] {
        reaches(&cluster, name, phase).await;
    }
    let get =
        async |name| client.get(by_name(name), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap();
    let before = get("frozen").await.revision;
    for read in ["get frozen", "logs frozen", "explain frozen"] {
        cluster.cli(read).await;
    }
    client.stats(by_name("frozen")).await.unwrap();
    assert_eq!(get("frozen").await.revision, before);

    let echo = || cluster.cli("exec stopped --deadline 1m -- echo awake");
    assert_eq!(<[String; 3]>::from(tokio::join!(echo(), echo(), echo())), ["awake\n"; 3]);
    assert!(cluster.cli("files list frozen:/ --deadline 1m").await.contains("etc"));
    // The port belongs to this test, so the agent may refuse it. It can only do so once the sandbox runs.
    let forwarded = client.forward_port(by_name("served"), port).await.map(drop);
    assert!(
        forwarded.as_ref().err().is_none_or(|error| error.reason() == Some("DENIED_IN_SANDBOX")),
        "{forwarded:?}"
    );

    cluster.cli("suspend frozen").await;
    let stop = v1::StopSandboxRequest { r#ref: Some(by_name("stopped")), ..Default::default() };
    client.stop(stop).await.unwrap();
    for name in ["frozen", "stopped"] {
        let refused = cluster.try_cli(&format!("exec {name} -- true")).await;
        assert!(refused.stderr.contains("NOT_RUNNING"), "{refused:?}");
    }
    cluster.terminate_all().await;
}
