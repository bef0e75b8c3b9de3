//! Stable names, resolved by the real `dig`.

use std::net::SocketAddr;
use std::path::Path;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, by_name, eventually, run_program};
use sandkeeper_client::v1;
use test_ports::Ports;

use super::harness::Gateways;

/// Waits until the output of `dig` has all `expected` texts. Runs of white space count as one space.
async fn dig(server: SocketAddr, query: &str, expected: &[&str]) {
    let line = format!("-r @{} -p {} +tries=1 +time=10 {query}", server.ip(), server.port());
    eventually(&format!("dig {query} prints {expected:?}"), || async {
        let ended = run_program(Path::new("dig"), line.split(' ')).await;
        let output = ended.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        if expected.iter().all(|text| output.contains(text)) { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs dig"]
async fn dig_follows_a_sandbox_that_stops_starts_and_moves() {
    let agent = |name: &str, host: &str| AgentOptions {
        name: name.to_owned(),
        flags: vec![format!("--host={host}"), format!("--pool={}", name.trim_end_matches(['2', '3']))],
    };
    let fleet = vec![
        agent("moves2", "127.0.0.2"),
        agent("moves3", "127.0.0.3"),
        agent("six", "::1"),
        agent("named", "localhost"),
    ];
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, fleet, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    let ports = Ports::take(1);
    let (server, port) = (gateways.dns_address(0), ports.socket(0).port());
    gateways.flags[0].push(format!("--dns-listen={server}"));
    gateways.restart(0).await;

    cluster.cli("agents cordon moves3").await;
    for (name, pool) in [("web", "moves"), ("six", "six"), ("named", "named")] {
        cluster
            .cli(&format!("create {name} --pool {pool} --port {port} --mode strong -- exec sleep 600"))
            .await;
    }
    let web = "web.default.sandkeeper.";
    dig(server, web, &["flags: qr aa", &format!("{web} 5 IN A 127.0.0.2")]).await;
    let srv = format!("IN SRV 0 0 {port} {web}");
    dig(server, &format!("+tcp _{port}._tcp.{web} SRV"), &[&srv, "IN A 127.0.0.2"]).await;
    dig(server, "SIX.Default.sandkeeper AAAA", &["SIX.Default.sandkeeper. 5 IN AAAA ::1"]).await;
    dig(server, "named.default.sandkeeper", &["IN A 127.0.0.1"]).await;
    dig(server, "web.other.sandkeeper", &["status: NXDOMAIN", "sandkeeper. 5 IN SOA"]).await;
    dig(server, "example.com", &["status: REFUSED"]).await;

    let stop = v1::StopSandboxRequest { r#ref: Some(by_name("web")), ..Default::default() };
    cluster.client().stop(stop).await.unwrap();
    cluster.cli("wait web --for stopped --deadline 1m").await;
    dig(server, web, &["status: NOERROR", "ANSWER: 0", "IN SOA"]).await;
    cluster.cli("agents cordon moves2").await;
    cluster.cli("agents uncordon moves3").await;
    cluster.cli("start web").await;
    dig(server, &format!("{web} SRV"), &[&srv, &format!("{web} 5 IN A 127.0.0.3")]).await;

    cluster.terminate_all().await;
    dig(server, web, &["status: NXDOMAIN"]).await;
    cluster.kill_node(0);
    dig(server, "other.default.sandkeeper", &["status: SERVFAIL"]).await;
}
