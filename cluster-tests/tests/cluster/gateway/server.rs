//! The gateway's process and listener.

use super::harness::{Containers, Http, IMAGE, Reply, client_builder};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd and bash-static"]
async fn a_gateway_serves_a_cluster_of_containers() {
    let containers = Containers::start().await;
    let url = containers.gateways.url(0);
    assert_eq!(Http::new(&url).get("/healthz").await.text, "ok\n");
    let missing = Reply::to(client_builder().build().unwrap().get(format!("{url}/missing"))).await;
    assert_eq!(missing.json(404)["reason"], "NOT_FOUND");
    assert!(containers.cluster.cli("template list").await.contains(IMAGE));
    for template in ["base", "disk"] {
        let output = containers
            .cluster
            .cli(&format!("run --template {template} -- touch a; bash -c 'id -un; pwd'"))
            .await;
        assert_eq!(output, "user\n/home/user\n");
    }
}
