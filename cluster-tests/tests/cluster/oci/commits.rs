//! The commit of a container's files. The checks are shell functions in `cluster-tests/tests/scripts/containers/commits.sh`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use cluster_tests::Cluster;
use test_containerd::Archive;
use test_networks::alone;

use super::rootless::Dev;
use crate::builds::harness::{BASE, import, options, start};
use crate::steps::step;

const SCRIPT: &str = "containers/commits.sh";

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and Python"]
fn a_commit_is_exact_between_agents_with_and_without_user_namespaces() {
    alone(async || {
        let mut options = options(1, 2);
        options.agent_flags.push("--allow-nesting".to_owned());
        let mut cluster = Cluster::prepare(options).await;
        fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
        cluster.agents[1].flags.push("--userns".to_owned());
        cluster.start_all().await;
        import(&cluster, "default", &Archive::busybox().named(BASE)).await;
        step(&cluster, SCRIPT, &["every_property_is_copied"]).await;
        step(&cluster, SCRIPT, &["every_property_is_copied", "--nesting"]).await;
        step(&cluster, SCRIPT, &["nested_data_is_copied"]).await;
        step(&cluster, SCRIPT, &["a_disk_gets_nested_data_once"]).await;
        step(&cluster, SCRIPT, &["what_an_image_cannot_hold_is_refused"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, nft, iproute2, busybox, docker-registry and Python"]
fn a_commit_is_exact_without_root() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=1", "--allow-nesting"]).await;
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
        for check in ["every_property_is_copied", "nested_data_is_copied"] {
            step(&dev.cluster, SCRIPT, &[check]).await;
        }
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox and Python"]
fn repeated_commits_replace_each_other() {
    alone(async || {
        let cluster = start(options(1, 2)).await;
        let mut call = vec!["nothing_accumulates", "12"];
        call.extend(cluster.agents.iter().map(|agent| agent.data_dir.to_str().unwrap()));
        step(&cluster, SCRIPT, &call).await;
        step(&cluster, SCRIPT, &["a_large_layer_is_shared_until_it_is_outdated"]).await;
    });
}
