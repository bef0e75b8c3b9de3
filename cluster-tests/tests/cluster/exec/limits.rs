//! The limits on the number and the size of commands.

use std::path::Path;

use cluster_tests::{Cluster, ClusterOptions, LONG, Security, by_id, eventually, shell};
use futures::future::select_all;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use sandkeeper_client::{Client, ClientError, Code, Exec, ExecEvent, ExecTask, v1};
use test_ports::Ports;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::{exec, run, sandbox};

async fn secured(server_flags: &[&str], agent_flags: &[&str]) -> Cluster {
    let owned = |flags: &[&str]| flags.iter().map(ToString::to_string).collect();
    let (server_flags, agent_flags) = (owned(server_flags), owned(agent_flags));
    let security = Security::Secured;
    let options =
        ClusterOptions { nodes: 1, agents: 1, security, server_flags, agent_flags, ..Default::default() };
    Cluster::start_with(options).await
}

async fn user(cluster: &Cluster, name: &str, namespace: &str) -> Client {
    cluster.client_with_token(&cluster.create_token(name, v1::Role::User, namespace).await)
}

/// Creates a sandbox, and returns its id.
async fn create(cluster: &Cluster, namespace: &str) -> String {
    let request = v1::CreateSandboxRequest { namespace: namespace.into(), ..shell("web", "sleep 600") };
    cluster.client().create(request).await.unwrap().sandbox.unwrap().sandbox_id
}

async fn sleep(client: &Client, sandbox_id: &str) -> Result<Exec, ClientError> {
    start(client, sandbox_id, "exec sleep 600").await
}

async fn start(client: &Client, sandbox_id: &str, script: &str) -> Result<Exec, ClientError> {
    let command =
        v1::ExecCommand { command: ["sh", "-c", script].map(Into::into).into(), ..Default::default() };
    client.exec(by_id(sandbox_id), ExecTask::Command(command)).await
}

fn assert_names_limit(error: &ClientError, parts: &[&str]) {
    assert_eq!(error.code(), Some(Code::ResourceExhausted), "{error}");
    assert!(parts.iter().all(|part| error.to_string().contains(part)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_gets_a_share_of_the_tunnels_and_operators_a_reserve() {
    let limit = &["--max-tunnels=16"][..];
    for (host, server_flags, agent_flags) in [("control node", limit, &[][..]), ("agent", &[], limit)] {
        let cluster = secured(server_flags, agent_flags).await;
        let (busy, quiet) = (create(&cluster, "busy").await, create(&cluster, "quiet").await);
        let users = [user(&cluster, "ann", "busy").await, user(&cluster, "bob", "busy").await];
        let mut held = Vec::new();
        for index in 0..7 {
            held.push(sleep(&users[index % 2], &busy).await.unwrap());
        }
        let refused = sleep(&users[1], &busy).await.unwrap_err();
        assert_names_limit(
            &refused,
            &["namespace busy", "16 tunnels", &format!("`max_tunnels` on the {host}")],
        );
        let _other = sleep(&user(&cluster, "eve", "quiet").await, &quiet).await.unwrap();
        let _operator = sleep(&cluster.client(), &busy).await.unwrap();
        held.clear();
        eventually("the share is free again", || async {
            sleep(&users[0], &busy).await.map(drop).map_err(|error| error.to_string())
        })
        .await;
    }
}

/// Reads a task's output. Returns its size, or the task's error.
async fn read_all(task: Exec) -> Result<usize, ClientError> {
    let ((_input, mut output), mut size) = (task.split(), 0);
    while let ExecEvent::Stdout(bytes) = output.next().await? {
        size += bytes.len();
    }
    Ok(size)
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_output_closes_tunnels_of_the_namespace_with_the_most() {
    // Four tunnels may have unread output.
    let cluster = secured(&["--max-tunnels=32"], &[]).await;
    let (busy, quiet) = (create(&cluster, "busy").await, create(&cluster, "quiet").await);
    let (ann, eve) = (user(&cluster, "ann", "busy").await, user(&cluster, "eve", "quiet").await);
    let (ann, eve) = (ann.without_resume(), eve.without_resume());
    let script = "exec head -c 20000000 /dev/zero";
    let oldest = start(&eve, &quiet, script).await.unwrap();
    let mut held = Vec::new();
    for _ in 0..5 {
        held.push(start(&ann, &busy, script).await.unwrap());
    }
    eventually("two commands are stopped", || async {
        let listed = ann.list_processes(by_id(&busy)).await.unwrap().processes;
        let running =
            listed.iter().filter(|process| process.exit_code.is_none() && process.command.len() == 3);
        let count = running.filter(|process| process.command[2] == script).count();
        if count == 3 { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await;
    assert_eq!(read_all(oldest).await.unwrap(), 20_000_000);
    let mut errors = Vec::new();
    for task in held {
        errors.extend(read_all(task).await.err().map(|error| error.to_string()));
    }
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(
        errors[0].contains("4 tunnels with unread output") && errors[0].contains("`max_tunnels`"),
        "{errors:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn resumable_tasks_beyond_their_share_of_unread_output_lose_nothing() {
    // The share is less than two windows.
    let cluster = secured(&[], &["--max-tunnels=32"]).await;
    let (id, client) = (create(&cluster, "busy").await, user(&cluster, "ann", "busy").await);
    let mut held = Vec::new();
    for _ in 0..6 {
        held.push(start(&client, &id, "exec head -c 5000000 /dev/zero").await.unwrap());
    }
    for task in held.into_iter().rev() {
        assert_eq!(timeout(LONG, read_all(task)).await.unwrap().unwrap(), 5_000_000);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_input_has_a_share_on_the_agent() {
    let cluster = secured(&[], &["--max-tunnels=16"]).await;
    let (client, ports) = (user(&cluster, "ann", "busy").await, Ports::take(1));
    let (_never_read, port) =
        (TcpListener::bind(ports.socket(0)).await.unwrap(), ports.socket(0).port().into());
    let request = v1::CreateSandboxRequest {
        namespace: "busy".into(),
        network: v1::NetworkMode::Host.into(),
        exposed_ports: vec![port],
        ..shell("web", "sleep 600")
    };
    let id = cluster.client().create(request).await.unwrap().sandbox.unwrap().sandbox_id;
    let mut ends = Vec::new();
    for _ in 0..5 {
        let connection = client.exec(by_id(&id), ExecTask::Connect(v1::ConnectTask { port })).await;
        let (input, mut output) = connection.unwrap().split();
        tokio::spawn(async move { while input.write(vec![0; 1 << 20].into()).await {} });
        ends.push(Box::pin(async move { output.next().await }));
    }
    let error = timeout(LONG, select_all(ends)).await.unwrap().0.unwrap_err().to_string();
    assert!(
        ["namespace busy", "bytes of input", "`max_tunnels`"].iter().all(|part| error.contains(part)),
        "{error}"
    );

    // More connections than the share has are abandoned with full buffers. Each must free its place.
    for _ in 0..8 {
        eventually("a connection fills its buffers", || async {
            let (writer, _reader) =
                client.forward_port(by_id(&id), port as u16).await.map_err(|error| error.to_string())?;
            let flood = async { while writer.write(vec![0; 1 << 20].into()).await {} };
            timeout(std::time::Duration::from_millis(300), flood)
                .await
                .err()
                .map(drop)
                .ok_or("it has failed".to_owned())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_files_for_a_connection_says_so() {
    let cluster = secured(&[], &[]).await;
    let client = user(&cluster, "ann", "team").await;
    let pid = cluster.nodes[0].process.as_ref().unwrap().pid();
    eventually("a new connection is rejected", || async {
        // The API port leaves 256 files free.
        let next = (0..u64::MAX).find(|fd| !Path::new(&format!("/proc/{pid}/fd/{fd}")).is_symlink()).unwrap();
        let limit = Rlimit { current: Some(next + 245), ..getrlimit(Resource::Nofile) };
        prlimit(Pid::from_raw(pid as i32), Resource::Nofile, limit).unwrap();
        let error = sleep(&client, &uuid::Uuid::nil().to_string()).await.unwrap_err();
        let is_named =
            error.code() == Some(Code::ResourceExhausted) && error.to_string().contains("ulimit -n");
        if is_named { Ok(()) } else { Err(error.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_of_streams_is_not_reported_as_an_outage() {
    let cluster = secured(&["--user-streams=1"], &[]).await;
    let (id, client) = (create(&cluster, "team").await, user(&cluster, "ann", "team").await);
    let _held = sleep(&client, &id).await.unwrap();
    let watch = client.watch(1, v1::EventFilter::default()).next().await.unwrap_err();
    for error in [sleep(&client, &id).await.unwrap_err(), watch] {
        assert_names_limit(&error, &["limit of 1 open streams", "raise `user_streams`"]);
    }
    let process = Some(v1::ProcessRef { process: Some(v1::process_ref::Process::ProcessId(1)) });
    client.signal_process(by_id(&id), v1::SignalTask { process, signal: 9, tree: true }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_argument_may_be_as_long_as_linux_allows() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    let longest = "x".repeat(128 * 1024 - 1);
    let mut command = exec(&cluster, &[0]);
    command.args(["web", "--", "sh", "-c", "echo $# ${#5}", "sh"]).args([&longest; 5]).args(["y"; 1_000]);
    assert_eq!(run(command, b"").await.0.stdout, "1005 131071\n");

    let command =
        v1::ExecCommand { command: vec!["echo".into(), format!("{longest}x")], ..Default::default() };
    let refused = cluster.client().exec(cluster_tests::by_name("web"), ExecTask::Command(command)).await;
    assert!(refused.unwrap_err().to_string().contains("at most 131071 bytes in one element"));

    let printed = cluster.try_cli(&format!("run main -- printf %.3s {}", &longest[12..])).await;
    assert_eq!(printed.stdout, "xxx", "{}", printed.stderr);
}
