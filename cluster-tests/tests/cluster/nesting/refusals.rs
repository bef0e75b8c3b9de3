//! A request for nesting that cannot be met names what is missing.

use cluster_tests::{Cluster, ClusterOptions};
use test_networks::alone;

use crate::builds::harness::{options, start};
use crate::steps::step;

#[tokio::test(flavor = "multi_thread")]
async fn processes_cannot_nest() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    step(&cluster, "nesting/refusals.sh", &["with_processes"]).await;
}

#[test]
#[ignore = "needs root, crun, runsc, nft, iproute2 and busybox"]
fn nesting_needs_the_flag_the_grant_and_a_network_of_its_own() {
    alone(async || {
        let mut cluster = start(options(1, 1)).await;
        step(&cluster, "nesting/refusals.sh", &["without_the_flag"]).await;
        cluster.stop_agent(0);
        cluster.agents[0]
            .flags
            .extend(["--allow-nesting", "--runtime-class=gvisor=runsc"].map(str::to_owned));
        cluster.start_agent(0);
        cluster.wait_ready().await;
        step(&cluster, "nesting/refusals.sh", &["with_the_flag"]).await;
    });
}
