//! Commands in sandboxes, as a control node sees them.

use sandkeeper_agent::AgentConfig;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::v1::{self, SandboxState, TunnelFailureKind};
use test_wait::eventually;

use crate::support::{Agent, Node, process, simulated};

fn exec(script: &str) -> Kind {
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    let command = v1::ExecCommand { command, stdin: true, ..v1::ExecCommand::default() };
    Kind::Exec(v1::ExecTask::from(v1::exec_task::Task::Command(command)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_streams_to_its_caller_and_ends_on_disconnect() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(process(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(1);
    let id = uuid::Uuid::new_v4().to_string();
    leader.create(&id, &["sleep", "600"]).await;
    leader.report(&id, SandboxState::Running).await;

    leader.open_tunnel("t1", &id, exec("cat; exit 3")).await;
    let mut tunnel = node.tunnel("t1").await;
    assert_ne!(tunnel.from, leader.from, "a tunnel has a connection of its own");
    assert!(matches!(tunnel.output().await, Some(Output::Started(_))));
    tunnel.say(Input::Stdin("hello".into())).await;
    tunnel.say(Input::EndOfStdin(v1::EndOfInput {})).await;
    let mut said = Vec::new();
    while let Some(output) = tunnel.output().await {
        said.push(output);
    }
    // Input acknowledgements and output may arrive in either order.
    assert!(
        said.contains(&Output::StdinTaken(5)) && said.contains(&Output::Stdout("hello".into())),
        "{said:?}"
    );
    assert!(matches!(said.last(), Some(Output::Exited(v1::ExecExited { exit_code: 3, .. }))), "{said:?}");
    drop(tunnel);

    leader.open_tunnel("t2", &id, exec("echo $$ > pid; sleep 600")).await;
    let mut tunnel = node.tunnel("t2").await;
    assert!(matches!(tunnel.output().await, Some(Output::Started(_))));
    let pid = dir.path().join("work").join(&id).join("pid");
    let marked = || {
        procfs::process::all_processes().unwrap().flatten().any(|process| {
            let line = process.cmdline().unwrap_or_default();
            line.iter().any(|word| word.contains("> pid"))
                && process.environ().is_ok_and(|envs| envs.values().any(|value| *value == *id))
        })
    };
    eventually("the command runs", async || pid.exists() && marked()).await;
    drop(tunnel);
    eventually("it ends with its caller", async || !marked()).await;
    leader.heartbeats(2).await;
    leader.terminate(&id).await;
    leader.report(&id, SandboxState::Absent).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_exec_reports_its_error_kind() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    // Control groups are named after the id, so it must differ from the other test's.
    let config = AgentConfig { agent_id: "idle".to_owned(), ..process(dir.path(), &[node.address]) };
    let agent = Agent::start(config);
    let mut leader = node.welcome().await;
    leader.open_tunnel("t1", "nobody", exec("true")).await;
    let failure = node.tunnel("t1").await.next().await.unwrap().failure.unwrap();
    assert_eq!(failure.kind(), TunnelFailureKind::NotRunning);
    agent.stop().await;

    let other = tempfile::tempdir().unwrap();
    let agent = Agent::start(simulated(other.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.open_tunnel("t2", "any", exec("true")).await;
    let failure = node.tunnel("t2").await.next().await.unwrap().failure.unwrap();
    assert_eq!(failure.kind(), TunnelFailureKind::NotSupported);
    assert!(failure.reason.contains("simulated"), "{}", failure.reason);
    agent.stop().await;
}
