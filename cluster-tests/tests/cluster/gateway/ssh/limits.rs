//! Keys and namespaces share a gateway's SSH connections and channels.

use cluster_tests::{Cluster, ClusterOptions, eventually};
use test_ports::Ports;
use tokio::net::{TcpListener, TcpStream};

use super::super::harness::Gateways;
use super::harness::Person;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn a_refused_connection_or_channel_names_its_limit() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box --ssh-open-signup --ssh-max-connections=16").await;
    let ports = Ports::take(2);
    let [inside, local] = [0, 1].map(|index| ports.socket(index));
    cluster.cli(&format!("template create box --port {} -- exec sleep 600", inside.port())).await;
    let ada = Person::registered(&cluster, &gateways, "ada").await;

    let flags = format!("-oLogLevel=INFO -L {local}:localhost:{}", inside.port());
    let session = ada.spawn(&flags, "echo ready; sleep 600");
    session.prints("ready").await;
    ada.fails("", "help", 255, "at most 1 for each key); close some, or raise `ssh_max_connections`").await;

    let _server = TcpListener::bind(inside).await.unwrap();
    let mut forwarded = Vec::new();
    for _ in 0..7 {
        let connect = || async { TcpStream::connect(local).await.map_err(|error| error.to_string()) };
        forwarded.push(eventually("ssh listens", connect).await);
    }
    session.prints("namespace default has reached its share (7) of the limit of 16 SSH channels").await;
    Person::new(&cluster, &gateways, "bob").await.run("help").await;
    cluster.terminate_all().await;
}
