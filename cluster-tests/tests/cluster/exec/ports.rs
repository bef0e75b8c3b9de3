//! `port-forward` and `stats`, which the agent serves from outside the sandbox.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, LONG, Party, Quality, by_name, eventually, shell};
use futures::future::join_all;
use sandkeeper_client::v1;
use test_networks::alone;
use test_ports::Ports;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::time::timeout;

async fn create(cluster: &Cluster, request: v1::CreateSandboxRequest) {
    let created = cluster.client().create(request).await.unwrap().sandbox.unwrap();
    cluster.wait_phase(&created.sandbox_id, v1::Phase::Running).await;
}

/// Forwards a free local port, and returns its address.
async fn forward(cluster: &Cluster, name: &str, port: u16) -> (Child, String) {
    let mut command = Command::from(cluster.command(&format!("port-forward {name} :{port}")));
    let mut child = command.kill_on_drop(true).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = timeout(LONG, lines.next_line()).await.unwrap().unwrap().unwrap();
    (child, line.split(' ').nth(1).unwrap().to_owned())
}

/// Sends a request, closes the sending side, and reads the response to its end.
async fn exchange(address: &str, request: &[u8]) -> io::Result<Vec<u8>> {
    let (mut socket, mut response) = (TcpStream::connect(address).await?, Vec::new());
    socket.write_all(request).await?;
    socket.shutdown().await?;
    timeout(LONG, socket.read_to_end(&mut response)).await??;
    Ok(response)
}

/// Responds with each request once it has ended. An open that the client repeats on another node may leave an empty
/// connection, which may be reset.
async fn echo(listener: &TcpListener, connections: usize) {
    let one = async |_| {
        let mut request = Vec::new();
        while request.is_empty() {
            let mut socket = listener.accept().await.unwrap().0;
            let read = socket.read_to_end(&mut request).await;
            if !request.is_empty() {
                read.unwrap();
                socket.write_all(&request).await.unwrap();
            }
        }
    };
    timeout(LONG, join_all((0..connections).map(one))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ports_and_statistics_are_reached_through_any_node() {
    // A needless election on a busy machine could pick the node that cannot reach the agent.
    let options =
        ClusterOptions { agents: 1, links: true, election_ms: Some(2_000), ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    let ports = Ports::take(3);
    let [own, closed, foreign] = [0, 1, 2].map(|index| ports.socket(index));
    let request = v1::CreateSandboxRequest {
        network: v1::NetworkMode::Host.into(),
        exposed_ports: vec![own.port().into(), closed.port().into()],
        ..shell("web", "head -c 1048576 /dev/urandom > file; sleep 600")
    };
    create(&cluster, request).await;
    // On the host's network, the test can stand in for the sandbox's server.
    let listener = TcpListener::bind(own).await.unwrap();
    let _foreign = TcpListener::bind(foreign).await.unwrap();
    let (mut forwarder, address) = forward(&cluster, "web", own.port()).await;

    // The first is larger than all buffers.
    let request =
        |index: u32| (0..if index == 0 { 1 << 20 } else { index }).flat_map(u32::to_le_bytes).collect();
    let requests: Vec<Vec<u8>> = (0..70).map(request).collect();
    let all = join_all(requests.iter().map(|request| exchange(&address, request)));
    let (responses, ()) = tokio::join!(all, echo(&listener, requests.len()));
    assert!(responses.into_iter().map(Result::unwrap).eq(requests));
    the_sandbox_may_close_first(&address, &listener).await;

    for (port, reason) in [(closed, "CONNECTION_REFUSED"), (foreign, "DENIED_IN_SANDBOX")] {
        let error = cluster.client().forward_port(by_name("web"), port.port()).await.unwrap_err();
        assert_eq!(error.reason(), Some(reason), "{error}");
    }
    assert_eq!(cluster.client().forward_port(by_name("web"), 0).await.unwrap_err().reason(), Some("INVALID"));
    cluster
        .try_cli(&format!("port-forward web :{}", foreign.port()))
        .await
        .failed_saying(&["not one of its ports"]);
    cluster.try_cli("port-forward missing :80").await.failed_saying(&["SANDBOX_NOT_FOUND"]);
    cluster.try_cli(&format!("port-forward web {}", own.port())).await.failed_saying(&["cannot listen"]);
    statistics_count_files_and_commands(&cluster).await;

    // The node in use dies, and the next one can reach the agent only through the third.
    let mut open = TcpStream::connect(&address).await.unwrap();
    let (mut accepted, _) = timeout(LONG, listener.accept()).await.unwrap().unwrap();
    let links = [(Party::Agent(0), Party::Node(1)), (Party::Node(1), Party::Agent(0))];
    let cut = links.map(|link| (link, Quality { cut: true, ..Quality::default() }));
    cluster.make_leader(2).await;
    let fault = cluster.links.as_ref().unwrap().impair(cut.into());
    cluster.kill_node(0);
    open.write_u8(1).await.unwrap();
    accepted.write_u8(2).await.unwrap();
    let both = timeout(LONG, async { tokio::try_join!(accepted.read_u8(), open.read_u8()) });
    assert_eq!(both.await.unwrap().unwrap(), (1, 2), "the open connection resumes");
    let (response, (), stats) =
        tokio::join!(exchange(&address, b"again"), echo(&listener, 1), cluster.cli("stats web"));
    assert_eq!(response.unwrap(), b"again");
    assert!(stats.contains("memory") && stats.contains("disk"), "{stats}");

    drop(fault);
    cluster.terminate_all().await;
    exchange(&address, b"").await.unwrap_err();
    assert_eq!(timeout(LONG, forwarder.wait()).await.unwrap().unwrap().code(), Some(1));
}

async fn statistics_count_files_and_commands(cluster: &Cluster) {
    cluster.cli("exec web --detach --name busy -- while :; do :; done").await;
    eventually("the file and the command are counted", || async {
        let stats = cluster.client().stats(by_name("web")).await.unwrap().stats.unwrap();
        assert!(stats.memory_bytes > Some(0) && stats.tasks > Some(2), "{stats:?}");
        let cpu_time = Duration::try_from(stats.cpu_time.unwrap()).unwrap();
        let is_busy = cpu_time > Duration::from_millis(200) && stats.cpu_millis > Some(0);
        let has_file = stats.disks.iter().any(|disk| disk.used_bytes >= 1 << 20);
        if is_busy && has_file { Ok(()) } else { Err(format!("{stats:?}")) }
    })
    .await;
    cluster.cli("process signal web busy").await;
}

async fn the_sandbox_may_close_first(address: &str, listener: &TcpListener) {
    let mut ours = TcpStream::connect(address).await.unwrap();
    let both = async {
        let (mut theirs, mut received) = (listener.accept().await?.0, String::new());
        theirs.write_all(b"bye, ").await?;
        theirs.shutdown().await?;
        ours.read_to_string(&mut received).await?;
        ours.write_all(b"still here").await?;
        ours.shutdown().await?;
        theirs.read_to_string(&mut received).await?;
        io::Result::Ok(received)
    };
    assert_eq!(timeout(LONG, both).await.unwrap().unwrap(), "bye, still here");
}

#[test]
#[ignore = "needs root and busybox"]
fn a_server_on_the_loopback_of_a_sandbox_is_reached() {
    alone(async || {
        let cluster =
            Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
        for (name, network) in [("none", v1::NetworkMode::None), ("bridge", v1::NetworkMode::Bridge)] {
            let script = format!("echo {name} > index.html; exec busybox httpd -f -p 127.0.0.1:8080");
            create(&cluster, v1::CreateSandboxRequest { network: network.into(), ..shell(name, &script) })
                .await;
            let (_forwarder, address) = forward(&cluster, name, 8080).await;
            eventually(&format!("{name} responds"), || async {
                let page =
                    exchange(&address, b"GET / HTTP/1.0\r\n\r\n").await.map_err(|error| error.to_string())?;
                let page = String::from_utf8_lossy(&page).into_owned();
                if page.ends_with(&format!("{name}\n")) { Ok(()) } else { Err(page) }
            })
            .await;
        }
        cluster.terminate_all().await;
    });
}
