//! A detached process in a container outlives everything between it and its caller.

use cluster_tests::{Cluster, ClusterOptions, LONG, by_name, eventually, shell};
use futures::{StreamExt, stream};
use sandkeeper_client::v1::exec_output::Output;
use sandkeeper_client::v1::exec_sandbox_request::Message;
use sandkeeper_client::v1::exec_task::Task;
use sandkeeper_client::{Code, v1};
use test_containerd::{Archive, BUSYBOX, Containerd};
use tonic::{Status, Streaming};

/// Counts to three. It waits for a file before each later number.
const COUNTER: &str =
    "echo 1; for n in 2 3; do until [ -e go$n ]; do sleep 0.02; done; echo $n; done; exit 5";

/// Opens a task through a node. Dropping the result disconnects.
async fn open(
    cluster: &Cluster,
    node: usize,
    name: &str,
    task: Task,
) -> Result<Streaming<v1::ExecSandboxResponse>, Status> {
    let start = v1::ExecStart { r#ref: Some(by_name(name)), task: Some(v1::ExecTask::from(task)) };
    let start = v1::ExecSandboxRequest { message: Some(Message::Start(start)) };
    let requests = stream::iter([start]).chain(stream::pending());
    Ok(cluster.raw(node).sandboxes().exec_sandbox(requests).await?.into_inner())
}

/// Reads standard output until it ends with `last`, or until the exit. Returns it, and the exit code.
async fn read(responses: &mut Streaming<v1::ExecSandboxResponse>, last: &str) -> (String, Option<i32>) {
    let mut text = String::new();
    while !text.ends_with(last) {
        let response = tokio::time::timeout(LONG, responses.message()).await.unwrap().unwrap().unwrap();
        match response.output.unwrap().output.unwrap() {
            Output::Stdout(data) => text += &String::from_utf8_lossy(&data),
            Output::Exited(exited) => return (text, Some(exited.exit_code)),
            _ => {}
        }
    }
    (text, None)
}

fn start_counter() -> Task {
    let command =
        v1::ExecCommand { command: ["sh", "-c", COUNTER].map(str::to_owned).to_vec(), ..Default::default() };
    Task::Start(v1::StartTask {
        command: Some(command),
        detach: true,
        name: "counter".to_owned(),
        ..Default::default()
    })
}

async fn create(cluster: &Cluster, request: v1::CreateSandboxRequest) -> String {
    let id = cluster.client().create(request).await.unwrap().sandbox.unwrap().sandbox_id;
    cluster.wait_phase(&id, v1::Phase::Running).await.sandbox_id
}

/// Starts a process in each sandbox, kills the agent and the leader, and attaches to the processes again.
async fn check_survival(cluster: &mut Cluster, names: &[&str]) {
    let leader = cluster.wait_leader().await;
    for name in names {
        let mut responses = open(cluster, leader, name, start_counter()).await.unwrap();
        assert_eq!(read(&mut responses, "1\n").await, ("1\n".to_owned(), None));
        drop(responses);
        cluster.cli(&format!("exec {name} -- touch go2")).await;
    }
    cluster.kill_agent(0);
    cluster.kill_node(leader);
    cluster.start_agent(0);
    let cluster = &*cluster;
    let node = cluster.wait_leader().await;
    assert_ne!(node, leader);
    for name in names {
        let process =
            Some(v1::ProcessRef { process: Some(v1::process_ref::Process::Name("counter".to_owned())) });
        let attach = Task::Attach(v1::AttachTask { process, offset: Some(0) });
        let mut responses = eventually("the process can be attached", || async {
            open(cluster, node, name, attach.clone()).await.map_err(|status| status.to_string())
        })
        .await;
        assert_eq!(read(&mut responses, "2\n").await, ("1\n2\n".to_owned(), None), "{name}");
        cluster.cli(&format!("exec {name} -- touch go3")).await;
        assert_eq!(read(&mut responses, "never").await, ("3\n".to_owned(), Some(5)), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_detached_process_in_a_container_survives_its_client_its_agent_and_the_leader() {
    let containerd = Containerd::new();
    let image = Archive::busybox().with_file("init", b"#!/bin/sh\n[ $$ = 1 ] && exec sleep 600\n");
    containerd.import(&image.write(&containerd.folder().join("image.tar")));
    let address = containerd.address().display().to_string();
    let agent_flags =
        ["--runtime", "containerd", "--containerd-address", &address].map(str::to_owned).to_vec();
    let mut cluster =
        Cluster::start_with(ClusterOptions { agents: 1, agent_flags, ..ClusterOptions::default() }).await;
    let container =
        |name| v1::CreateSandboxRequest { image: BUSYBOX.to_owned(), ..shell(name, "exec sleep 600") };
    let with_own_init = |name| v1::CreateSandboxRequest {
        command: vec!["/init".to_owned()],
        args: Vec::new(),
        ..container(name)
    };
    create(&cluster, container("web")).await;
    create(&cluster, with_own_init("own-init")).await;
    // Without this label, the restarted agent takes it for a container of release 0.1.0.
    let old = create(&cluster, with_own_init("old")).await;
    containerd.ctr(&["containers", "label", &old, "sandkeeper/supervisor="]);

    check_survival(&mut cluster, &["web", "own-init"]).await;

    assert_eq!(cluster.cli("exec old -- echo still here").await, "still here\n");
    let copy = cluster.folder().join("passwd");
    cluster.cli(&format!("cp old:/etc/passwd {}", copy.display())).await;
    assert!(std::fs::read_to_string(copy).unwrap().starts_with("root:"));
    let refused = open(&cluster, cluster.wait_leader().await, "old", start_counter()).await.unwrap_err();
    assert!(
        refused.code() == Code::FailedPrecondition && refused.message().contains("restart it"),
        "{refused}"
    );
}
