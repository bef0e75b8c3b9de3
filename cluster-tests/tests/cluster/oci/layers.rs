//! Writable layers that outlast their generation. The checks are in `cluster-tests/tests/scripts/containers/layers.sh`.

use std::process::Command;

use cluster_tests::ClusterOptions;
use test_containerd::Archive;
use test_networks::alone;

use super::reboot::{cut_power, reboot};
use super::rootless::Dev;
use crate::builds::harness::{BASE, import, options, start};
use crate::steps::{SCRIPTS, step};

const SCRIPT: &str = "containers/layers.sh";
const LIFE_CYCLE: [&str; 2] = ["an_exit_leaves_the_files", "the_option_keeps_the_files_until_a_reset"];

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn files_outlast_exits_stops_updates_and_drains() {
    alone(async || {
        let cluster = start(options(1, 2)).await;
        for name in LIFE_CYCLE
            .into_iter()
            .chain(["a_renamed_directory_of_the_image_is_copied", "a_shared_image_is_not_charged_again"])
        {
            step(&cluster, SCRIPT, &[name]).await;
        }
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn they_do_in_a_user_namespace() {
    alone(async || {
        let mut options = options(1, 2);
        options.agent_flags.push("--userns".to_owned());
        let cluster = start(options).await;
        for name in LIFE_CYCLE {
            step(&cluster, SCRIPT, &[name]).await;
        }
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, iproute2, busybox, docker-registry and jq"]
fn they_do_without_root() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=2"]).await;
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
        for name in LIFE_CYCLE {
            step(&dev.cluster, SCRIPT, &[name]).await;
        }
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_reboot_keeps_the_files_and_a_power_cut_those_at_rest() {
    alone(async || {
        let mut cluster = start(options(1, 1)).await;
        step(&cluster, SCRIPT, &["before_a_reboot"]).await;
        reboot(&mut cluster).await;
        step(&cluster, SCRIPT, &["after_a_reboot"]).await;
        step(&cluster, SCRIPT, &["before_a_power_cut"]).await;
        cut_power(&mut cluster).await;
        step(&cluster, SCRIPT, &["after_a_power_cut"]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, jq and a C compiler"]
fn fifty_forks_store_only_their_changes() {
    alone(async || {
        let cluster = start(ClusterOptions { slots: 4, ..options(1, 1) }).await;
        let mut compiler = Command::new("cc");
        compiler.args(["-static", "-o", "writer", &format!("{SCRIPTS}/containers/mapped_writer.c")]);
        assert!(compiler.current_dir(cluster.folder()).status().unwrap().success());
        step(&cluster, SCRIPT, &["forks_cost_their_change", cluster.store_dir().to_str().unwrap(), "writer"])
            .await;
        let added: u64 =
            std::fs::read_to_string(cluster.folder().join("added")).unwrap().trim().parse().unwrap();
        assert!(added < 50, "the forks have added {added} MiB");
    });
}
