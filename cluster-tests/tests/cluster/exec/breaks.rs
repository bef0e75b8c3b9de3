//! What happens to a command when its connection to the client breaks.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cluster_tests::{Cluster, by_id, children_of, eventually};
use futures::StreamExt;
use sandkeeper_client::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;

use v1::exec_sandbox_request::Message;

use super::{exec, sandbox};

/// A command that runs forever and ignores signals.
const STUBBORN: &str = "trap '' HUP TERM INT; echo up; while :; do sleep 0.1; done";

fn start(cluster: &Cluster, nodes: &[usize]) -> Child {
    let mut command = exec(cluster, nodes);
    command.args(["web", "--", "sh", "-c", STUBBORN]).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Sends a line to a command that copies its input, and expects it back.
async fn assert_echoes(client: &mut Child, line: &str) {
    client.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.unwrap();
    let mut echoed = vec![0; line.len()];
    let output = client.stdout.as_mut().unwrap().read_exact(&mut echoed);
    tokio::time::timeout(cluster_tests::LONG, output).await.expect(line).expect(line);
    assert_eq!(String::from_utf8_lossy(&echoed), line);
}

async fn wait_for_commands(sandbox_id: &str, wanted: usize) {
    eventually(&format!("{wanted} commands run"), || async {
        let all = children_of(sandbox_id);
        let found = all.iter().filter(|(_, line)| line.contains("HUP TERM INT")).count();
        if found == wanted { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_dies_with_its_client_but_outlives_its_node_and_agent() {
    let mut cluster = Cluster::start().await;
    let id = sandbox(&cluster, "web").await.sandbox_id;
    let mut killed = start(&cluster, &cluster.running());
    wait_for_commands(&id, 1).await;
    killed.kill().await.unwrap();
    wait_for_commands(&id, 0).await;

    let through = cluster.follower().await;
    let mut command = exec(&cluster, &[through, cluster.wait_leader().await]);
    command.args(["-i", "web", "--", "sh", "-c", "echo ran >> runs; cat; cat runs; exit 3"]);
    let mut survivor = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    assert_echoes(&mut survivor, "before the faults\n").await;
    cluster.kill_node(through);
    assert_echoes(&mut survivor, "without the node\n").await;
    for agent in 0..cluster.agents.len() {
        cluster.kill_agent(agent);
        cluster.start_agent(agent);
    }
    assert_echoes(&mut survivor, "with a new agent\n").await;
    drop(survivor.stdin.take());
    let output = tokio::time::timeout(cluster_tests::LONG, survivor.wait_with_output()).await;
    let output = output.expect("it ends").unwrap();
    assert_eq!((output.status.code(), &*String::from_utf8_lossy(&output.stdout)), (Some(3), "ran\n"));

    // The other nodes keep serving.
    let asked = start(&cluster, &[through, cluster.follower().await]);
    wait_for_commands(&id, 1).await;
    drop(asked);
    wait_for_commands(&id, 0).await;
    // The sandbox's main process is unaffected.
    assert!(children_of(&id).iter().any(|(_, line)| line.contains("sleep 600")));
}

/// The client ignores flow control and the command reads nothing, so the buffers are full when the client disconnects.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_reads_no_input_is_killed_when_its_client_disconnects() {
    let cluster = Cluster::start().await;
    let id = sandbox(&cluster, "web").await.sandbox_id;
    let command = v1::ExecCommand {
        command: ["sh", "-c", STUBBORN].map(str::to_owned).to_vec(),
        stdin: true,
        ..Default::default()
    };
    let task = Some(v1::ExecTask::from(v1::exec_task::Task::Command(command)));
    let start = v1::ExecStart { r#ref: Some(by_id(&id)), task };
    let start = v1::ExecSandboxRequest { message: Some(Message::Start(start)) };
    let crowd = v1::ExecInput { input: Some(v1::exec_input::Input::Stdin(vec![b'x'; 256 << 10].into())) };
    let crowd = v1::ExecSandboxRequest { message: Some(Message::Input(crowd)) };
    let sent = Arc::new(AtomicUsize::new(0));
    let counts = Arc::clone(&sent);
    let crowd = futures::stream::repeat(crowd).inspect(move |_| {
        counts.fetch_add(1, Ordering::Relaxed);
    });
    let said = futures::stream::iter([start]).chain(crowd);
    // Dropping this runtime closes the connection.
    let client = tokio::runtime::Runtime::new().unwrap();
    let raw = {
        let _inside = client.enter();
        cluster.raw(0)
    };
    client.spawn(async move {
        let _answers = raw.sandboxes().exec_sandbox(said).await.unwrap();
        std::future::pending::<()>().await;
    });
    wait_for_commands(&id, 1).await;
    eventually("more is sent than the agent has room for", || async {
        let sent = sent.load(Ordering::Relaxed);
        if sent >= 10 { Ok(()) } else { Err(format!("{sent} pieces")) }
    })
    .await;
    client.shutdown_background();
    wait_for_commands(&id, 0).await;
}
