//! Previews, with real HTTP and WebSocket clients (`gateway/python/test_previews.py`).

use cluster_tests::{Cluster, ClusterOptions};
use test_ports::Ports;

use super::harness::{Gateways, Scripts};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with the pinned packages"]
async fn previews_proxy_authorize_and_wake() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 2).await;
    for index in 0..2 {
        gateways.flags[index].push("--preview-connections=4".to_owned());
        gateways.restart(index).await;
    }
    let ports = Ports::take(5);
    let numbers: Vec<_> = (0..5).map(|index| ports.socket(index).port().to_string()).collect();
    let scripts = Scripts::new(&cluster, &gateways).env("SANDKEEPER_TEST_PORTS", numbers.join(","));
    scripts.pytest(&["test_previews.py"]).await;
    cluster.terminate_all().await;
}
