//! Commands in sandboxes, through the command line and any control node.

mod activity;
mod breaks;
mod detached;
mod files;
mod limits;
mod long_links;
mod ports;
mod processes;
pub mod pty;
mod resumable;
mod sandbox_end;
mod slow;
mod terminal;

use std::process::Stdio;

use cluster_tests::{Cluster, Ended, LONG, binary, command_of, shell};
use sandkeeper_client::v1;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

/// `sandkeeper exec`, which tries these nodes first.
fn exec(cluster: &Cluster, nodes: &[usize]) -> Command {
    let servers: Vec<_> = nodes.iter().map(|index| cluster.nodes[*index].api.clone()).collect();
    let mut command = Command::from(command_of(binary()));
    command.args(["exec", "--server-order", "listed", "--servers", &servers.join(",")]).kill_on_drop(true);
    command
}

/// Runs a command with this input until it exits.
pub async fn run(mut command: Command, input: &[u8]) -> (Ended, Vec<u8>) {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let write = async {
        // It may exit before reading all input.
        let _ = stdin.write_all(input).await;
        drop(stdin);
    };
    let all = async { tokio::join!(write, child.wait_with_output()).1 };
    let output = timeout(LONG, all).await.expect("it ends").unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let ended =
        Ended { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) };
    (ended, output.stdout)
}

/// A running sandbox.
async fn sandbox(cluster: &Cluster, name: &str) -> v1::Sandbox {
    let created = cluster.client().create(shell(name, "echo begun; sleep 600")).await.unwrap();
    cluster.wait_phase(&created.sandbox.unwrap().sandbox_id, v1::Phase::Running).await
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_behaves_like_a_local_command_through_every_node() {
    let cluster = Cluster::start().await;
    sandbox(&cluster, "web").await;
    for node in cluster.running() {
        let mut command = exec(&cluster, &[node]);
        command.args(["-i", "web", "-e", "A=b", "--", "sh", "-c", "cat; echo $A >&2; exit 3"]);
        let (ended, _) = run(command, b"hello").await;
        assert_eq!((ended.code, ended.stdout.as_str(), ended.stderr.as_str()), (Some(3), "hello", "b\n"));
    }
    let all = cluster.running();
    let sent: Vec<u8> = (0..5_000_000u32).map(|index| (index.wrapping_mul(index) >> 9) as u8).collect();
    let mut command = exec(&cluster, &all);
    command.args(["-i", "web", "--", "cat"]);
    let (ended, received) = run(command, &sent).await;
    assert_eq!((ended.code, received.len()), (Some(0), sent.len()));
    assert!(received == sent, "every byte is as it was");

    for (words, code, says) in [
        ("web -- sh -c true", 0, ""),
        ("web -- sh -c kill\t-9\t$$", 137, ""),
        ("web -- no-such-program", 127, "no-such-program"),
        ("web -- /tmp", 126, "/tmp"),
        ("web --working-dir /no/such -- true", 126, "/no/such"),
        ("web --user nobody -- true", 125, "cannot select a user"),
        ("nobody -- true", 125, "SANDBOX_NOT_FOUND"),
    ] {
        let mut command = exec(&cluster, &all);
        command.args(words.split(' ').map(|word| word.replace('\t', " ")));
        let (ended, _) = run(command, b"").await;
        assert_eq!(ended.code, Some(code), "{words}: {ended:#?}");
        assert!(ended.stderr.contains(says) && !ended.stderr.contains("panicked"), "{words}: {ended:#?}");
    }
    let failed = cluster.client().create(shell("failed", "exit 4")).await.unwrap().sandbox.unwrap();
    cluster.wait_phase(&failed.sandbox_id, v1::Phase::Failed).await;
    let mut command = exec(&cluster, &all);
    command.args(["failed", "--", "true"]);
    let (ended, _) = run(command, b"").await;
    assert_eq!(ended.code, Some(125));
    assert!(ended.stderr.contains("is FAILED") && ended.stderr.contains("NOT_RUNNING"), "{ended:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shim_logs_a_bad_request_without_its_content() {
    let cluster =
        Cluster::start_with(cluster_tests::ClusterOptions { nodes: 1, agents: 1, ..Default::default() })
            .await;
    sandbox(&cluster, "web").await;
    cluster.cli("exec web -- true").await;
    let shims = cluster.agents[0].data_dir.join("shims");
    let log = || std::fs::read_to_string(shims.join("shim-tasks.err")).unwrap();
    assert_eq!(log(), "");
    let paths = std::fs::read_dir(&shims).unwrap().map(|entry| entry.unwrap().path());
    let mut sockets = paths.filter(|path| path.extension().is_some_and(|extension| extension == "sock"));
    let mut socket = std::os::unix::net::UnixStream::connect(sockets.next().unwrap()).unwrap();
    let header = br#"{"Open":"hunter2"}"#;
    let message = [&(header.len() as u32).to_be_bytes()[..], &[0; 4], header].concat();
    std::io::Write::write_all(&mut socket, &message).unwrap();
    cluster_tests::eventually("the shim has logged", || async {
        if log().contains("cannot serve a request") { Ok(()) } else { Err(log()) }
    })
    .await;
    assert!(!log().contains("hunter2"), "{}", log());
}
