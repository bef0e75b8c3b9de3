//! The console in headless Chromium. The checks are in `cluster-tests/tests/scripts/gateway/python/test_console*.py`.

use cluster_tests::{Cluster, ClusterOptions, Security};

use super::harness::{Containers, Gateways, Scripts, offer_devices};
use crate::builds::harness::{BASE, options, start};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, and Python with the pinned packages"]
async fn the_console_works_in_a_browser() {
    let cluster = Cluster::start().await;
    let gateways = Gateways::start(&cluster, 1).await;
    with_pids(&cluster, &gateways).pytest(&["test_console.py"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static, Chromium, and Python with the pinned packages"]
async fn the_console_shows_what_happens_in_a_sandbox() {
    let containers =
        Containers::start_with(ClusterOptions { slots: 16, ..ClusterOptions::default() }, 1).await;
    with_pids(&containers.cluster, &containers.gateways).pytest(&["test_console_sandbox.py"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun, Chromium, and Python with the pinned packages"]
async fn the_console_shows_templates_images_builds_and_volumes() {
    test_with_containers("test_console_images.py").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun, Chromium, and Python with the pinned packages"]
async fn the_console_shows_jobs() {
    test_with_containers("test_console_jobs.py").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, jq, Chromium, and Python with the pinned packages"]
async fn the_console_shows_reservations_and_devices() {
    let mut cluster = start(ClusterOptions { security: Security::default(), ..options(1, 1) }).await;
    offer_devices(&mut cluster).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let scripts = Scripts::new(&cluster, &gateways).env("SANDKEEPER_TEST_IMAGE", BASE);
    scripts.pytest(&["test_console_capacity.py"]).await;
}

async fn test_with_containers(script: &str) {
    let cluster = start(ClusterOptions { security: Security::default(), ..options(1, 1) }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    Scripts::new(&cluster, &gateways).env("SANDKEEPER_TEST_IMAGE", BASE).pytest(&[script]).await;
}

/// For scripts that kill nodes or the gateway while a page is open.
fn with_pids(cluster: &Cluster, gateways: &Gateways) -> Scripts {
    let nodes =
        cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.process.as_ref().unwrap().pid()));
    let pids: Vec<_> = nodes.chain([format!("gateway={}", gateways.pid(0))]).collect();
    Scripts::new(cluster, gateways).env("SANDKEEPER_TEST_PIDS", pids.join(","))
}
