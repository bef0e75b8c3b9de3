//! The commands that manage boxes, and how boxes sleep and wake.

use std::process::Stdio;

use cluster_tests::{Cluster, ClusterOptions, LONG};
use sandkeeper_client::v1::Phase;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use super::super::harness::Gateways;
use super::harness::{Person, reaches};

/// A cluster with two slots, and a person whose boxes exit when they have a file named `exit`.
async fn start(gateways: usize, flags: &str) -> (Cluster, Gateways, Person) {
    let options = ClusterOptions { nodes: 1, agents: 1, slots: 2, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    let mut gateways = Gateways::prepare(&cluster, gateways).await;
    gateways.serve_ssh(&format!("--ssh-template=box {flags}")).await;
    cluster.cli("template create box -- until [ -e exit ]; do sleep 0.1; done; rm exit; exit 3").await;
    let ada = Person::registered(&cluster, &gateways, "ada").await;
    (cluster, gateways, ada)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn commands_manage_boxes_and_a_login_starts_them_from_any_phase() {
    let (cluster, _gateways, ada) = start(1, "").await;
    assert!(ada.run("help").await.contains("spinup NAME"));
    let ended = ada.try_run("", "echo out; echo err >&2; exit 42").await;
    assert!(
        ended.code == Some(42) && ended.stdout == "out\n" && ended.stderr.ends_with("err\n"),
        "{ended:#?}"
    );
    assert!(!ada.run("command whoami").await.contains("Key ID"));
    ada.fails("", "spinup", 2, "usage: spinup NAME").await;

    ada.run("spinup work").await;
    ada.run("connect work echo 'a  b' > note").await;
    assert_eq!(ada.try_run("-l box+work", "cat note").await.stdout, "a  b\n");
    ada.fails("-l work", "cat note", 1, "note").await;
    let list = ada.run("list").await;
    let rows: Vec<Vec<_>> = list.lines().map(|line| line.split_whitespace().take(2).collect()).collect();
    assert_eq!(rows, [["NAME", "STATE"], ["default", "running"], ["work", "running"]]);

    let work = ada.sandbox(&cluster, "work").await;
    cluster.cli(&format!("suspend {}", work.name)).await;
    assert_eq!(ada.run("connect work cat note").await, "a  b\n");
    ada.run("spinup work --cold").await;
    assert_eq!(reaches(&cluster, &work, Phase::Running).await.generation, 2);
    ada.try_run("", "connect work touch exit").await;
    reaches(&cluster, &work, Phase::Failed).await;
    let ended = ada.try_run("", "connect work echo again").await;
    assert!(ended.stdout == "again\n" && ended.stderr.contains("box work has failed"), "{ended:#?}");

    // Both slots are taken. A waiting login can be interrupted, and the next one continues when a slot is free.
    let mut command = tokio::process::Command::from(ada.ssh("-tt", "spinup third"));
    let mut waiting =
        command.kill_on_drop(true).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let line = timeout(LONG, errors.next_line()).await.unwrap().unwrap().unwrap();
    assert!(line.contains("box third is waiting for capacity"), "{line}");
    waiting.stdin.as_mut().unwrap().write_all(b"\x03").await.unwrap();
    assert_eq!(timeout(LONG, waiting.wait()).await.unwrap().unwrap().code(), Some(130));
    let waiting = ada.spawn("", "connect third echo placed");
    waiting.prints("waiting for capacity").await;
    ada.run("remove work").await;
    waiting.prints("placed").await;
    ada.fails("", "connect work true", 255, "you have no box named work").await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn a_box_stays_awake_while_it_has_a_connection_and_sleeps_if_its_gateway_dies() {
    let (cluster, mut gateways, ada) = start(2, "--idle-timeout=1s").await;
    gateways.flags[1].push("--idle-action=stop".to_owned());
    gateways.restart(1).await;
    let elsewhere = ada.at(gateways.ssh_address(1).port());
    ada.run("echo kept > note").await;
    let default = ada.sandbox(&cluster, "default").await;
    let _without_channels = ada.spawn("-N", "");

    // A box that was used later stops first.
    elsewhere.run("spinup brief").await;
    let brief = ada.sandbox(&cluster, "brief").await;
    assert!(reaches(&cluster, &brief, Phase::Stopped).await.idle_timed_out);
    reaches(&cluster, &default, Phase::Running).await;

    let quiet = ada.spawn("", "echo ready; sleep 600");
    quiet.prints("ready").await;
    gateways.kill(0);
    assert!(reaches(&cluster, &default, Phase::Suspended).await.idle_timed_out);
    assert_eq!(elsewhere.run("cat note").await, "kept\n");
    assert_eq!(elsewhere.run("connect brief echo started").await, "started\n");
    cluster.terminate_all().await;
}
