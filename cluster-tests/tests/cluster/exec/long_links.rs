//! What saves round trips and fills long links, and tasks through load balancers.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, LONG, by_name, eventually};
use sandkeeper_client::{Bytes, Client, Exec, ExecEvent, ExecTask, FileBatch, v1};
use test_ports::Ports;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::sandbox;

async fn small() -> Cluster {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    cluster
}

async fn start(client: &Client, script: &str) -> Exec {
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    let task = ExecTask::Command(v1::ExecCommand { command, stdin: true, ..Default::default() });
    client.exec(by_name("web"), task).await.unwrap()
}

/// A TCP load balancer that takes its targets in turns. Dropping it closes all connections.
async fn balancer(address: &str, targets: Vec<String>) -> JoinSet<()> {
    let listener = TcpListener::bind(address).await.unwrap();
    JoinSet::from_iter([async move {
        let mut connections = JoinSet::new();
        for target in targets.into_iter().cycle() {
            let mut client = listener.accept().await.unwrap().0;
            connections.spawn(async move {
                copy_bidirectional(&mut client, &mut TcpStream::connect(target).await?).await
            });
        }
    }])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_writes_in_order_until_a_file_fails_and_records_each() {
    let cluster = small().await;
    let client = cluster.client();
    let file = Some(v1::FileRef { sandbox: Some(by_name("web")), ..Default::default() });
    let options = v1::OpenWrite { file, parents: true, ..Default::default() };
    let batch = |files: &[(&str, &'static str)]| {
        let mut batch = FileBatch::default();
        assert!(files.iter().all(|(path, content)| batch.push(path, Bytes::from(*content))));
        batch
    };
    let written =
        client.write_files(&options, &batch(&[("d/a", "old"), ("b", ""), ("d/a", "newer")])).await.unwrap();
    let described: Vec<_> = written.iter().map(|file| (file.name.as_str(), file.size_bytes)).collect();
    assert_eq!(described, [("a", 3), ("b", 0), ("a", 5)]);
    let error =
        client.write_files(&options, &batch(&[("c", "!"), ("b/x", "?"), ("e", "?")])).await.unwrap_err();
    assert!(error.to_string().contains("b/x"), "{error}");

    let expected = ["b Succeeded 0", "b/x Failed 0", "c Succeeded 1", "d/a Succeeded 3", "d/a Succeeded 5"];
    eventually("each file has an entry", || async {
        let request = v1::GetActivityRequest { r#ref: Some(by_name("web")), ..Default::default() };
        let entries = client.activity(request).await.unwrap().entries;
        let mut lines: Vec<_> =
            entries.iter().map(|it| format!("{} {:?} {}", it.subject, it.status(), it.size_bytes)).collect();
        lines.sort();
        if lines == expected { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await;
    assert_eq!(cluster.cli("exec web -- cat d/a b c; test ! -e e").await, "newer!");
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_window_of_an_upload_grows_and_a_signal_overtakes_it() {
    let cluster = small().await;
    let script = "head -c 1000000 >/dev/null; exec sleep 600";
    let (input, mut output) = start(&cluster.client(), script).await.split();
    // Most of this is never read, so only a wider window lets the write return.
    let write_and_signal = async {
        assert!(input.write(vec![0; 5 << 20].into()).await);
        input.signal(15).await
    };
    let (_, end) = timeout(LONG, async { tokio::join!(write_and_signal, output.next()) }).await.unwrap();
    assert_eq!(end.unwrap(), ExecEvent::Exited(143));
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_outlasts_a_restart_of_its_load_balancer() {
    let cluster = small().await;
    let ports = Ports::take(1);
    let address = &ports.addresses()[0];
    let targets = vec![cluster.nodes[0].api.clone()];
    let first = balancer(address, targets.clone()).await;
    let client = Client::builder().servers([address]).build().unwrap();
    let (input, mut output) = start(&client, "cat").await.split();
    drop(first);
    // Twice the time that a task waits for a caller without a proxy.
    sleep(Duration::from_secs(4)).await;
    let _second = balancer(address, targets).await;
    input.write("still here".into()).await;
    assert_eq!(output.next().await.unwrap(), ExecEvent::Stdout("still here".into()));
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_behind_a_load_balancer_finds_its_node_or_reports_that_it_cannot() {
    // The nodes advertise addresses on which nothing listens.
    let mut cluster =
        Cluster::start_with(ClusterOptions { agents: 1, proxies: true, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    let leader = cluster.wait_leader().await;
    let api = |offset: usize| cluster.nodes[(leader + offset) % 3].api.clone();
    let in_turns = vec![api(0), api(1), api(2)];
    let only_once = std::iter::once(api(0)).chain(std::iter::repeat_n(api(1), 10_000)).collect();
    let client = cluster.client_of(&[leader]);
    let ports = Ports::take(2);

    let restart_behind = |cluster: &mut Cluster, address: &str| {
        cluster.stop_agent(0);
        cluster.agents[0].proxy.as_mut().unwrap().addresses = vec![address.to_owned()];
        cluster.start_agent(0);
    };
    let _in_turns = balancer(&ports.addresses()[0], in_turns).await;
    restart_behind(&mut cluster, &ports.addresses()[0]);
    let commands = (0..9).map(|_| start(&client, "cat"));
    drop(futures::future::join_all(commands).await);

    let _only_once = balancer(&ports.addresses()[1], only_once).await;
    restart_behind(&mut cluster, &ports.addresses()[1]);
    eventually("the agent reports its tunnels", || async {
        let found = client.get_agent(&cluster.agents[0].name, v1::ReadOptions::default()).await.unwrap();
        let error = found.agent.unwrap().tunnel_error;
        if error.contains("reach other nodes") { Ok(()) } else { Err(error) }
    })
    .await;
    assert!(cluster.agent_log(0).contains("cannot open tunnels"));
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_balancing_client_finds_the_members_that_it_was_not_given() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    let leader = cluster.wait_leader().await;
    let client = Client::builder().servers([&cluster.nodes[leader].api]).balance(true).build().unwrap();
    let through_followers =
        || (0..3).any(|node| node != leader && cluster.log_of(node).contains("action=\"exec\""));
    eventually("a follower has served a command", || async {
        start(&client, "true").await;
        through_followers().then_some(()).ok_or_else(|| cluster.log_of(leader))
    })
    .await;
    cluster.kill_node(leader);
    start(&client, "true").await;
    cluster.terminate_all().await;
}
