//! Resizes, mounted images and `--idle-cpu`. The checks are shell functions in `cluster-tests/tests/scripts/containers/options.sh`.

use cluster_tests::{Cluster, ClusterOptions};
use test_networks::alone;

use crate::builds::harness::{options, start};
use crate::steps::step;

const SCRIPT: &str = "containers/options.sh";

async fn cluster() -> Cluster {
    let mut options = ClusterOptions { slots: 24, ..options(1, 1) };
    options.agent_flags.extend(["--allow-nesting", "--runtime-class=real=runc"].map(str::to_owned));
    start(options).await
}

#[test]
#[ignore = "needs root, loop devices, crun, runc, nft, iproute2, busybox and jq"]
fn a_running_container_is_resized() {
    alone(async || {
        let cluster = cluster().await;
        for flag in ["--network=bridge", "--nesting", "--runtime-class=real"] {
            step(&cluster, SCRIPT, &["a_running_container_is_resized", flag]).await;
        }
    });
}

#[test]
#[ignore = "needs root, crun, runc, nft, iproute2, busybox and jq"]
fn twenty_sandboxes_share_one_copy_of_a_mounted_image() {
    alone(async || {
        step(&cluster().await, SCRIPT, &["sandboxes_share_a_mounted_image", "20", "--nesting"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, runc, nft, iproute2, busybox and jq"]
fn a_working_container_is_not_idle() {
    alone(async || step(&cluster().await, SCRIPT, &["a_working_container_is_not_idle"]).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_working_process_is_not_idle() {
    let options = ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() };
    step(&Cluster::start_with(options).await, SCRIPT, &["a_working_sandbox_is_not_idle"]).await;
}
