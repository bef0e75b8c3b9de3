//! Forks of containers without a disk. The checks are shell functions in `cluster-tests/tests/scripts/containers/forks.sh`.

use test_containerd::Archive;
use test_networks::alone;

use super::rootless::Dev;
use crate::builds::harness::{BASE, import, options, start};
use crate::steps::step;

const SCRIPT: &str = "containers/forks.sh";

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_fork_gets_the_files_of_a_container() {
    alone(async || {
        let mut options = options(1, 2);
        options.agent_flags.push("--allow-nesting".to_owned());
        let cluster = start(options).await;
        step(&cluster, SCRIPT, &["files_are_copied"]).await;
        step(&cluster, SCRIPT, &["files_are_copied", "--nesting"]).await;
        step(&cluster, SCRIPT, &["a_home_is_copied_with_the_root"]).await;
        step(&cluster, SCRIPT, &["a_failed_copy_leaves_the_source_running"]).await;
        step(&cluster, SCRIPT, &["expiry_and_commands_wait_for_a_copy"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, iproute2, busybox, docker-registry and jq"]
fn an_agent_without_root_forks_too() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=1"]).await;
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
        step(&dev.cluster, SCRIPT, &["files_are_copied"]).await;
        dev.end().await;
    });
}
