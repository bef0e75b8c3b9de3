//! `stop --keep-files`, and the files of saved containers. Most checks are in `cluster-tests/tests/scripts/containers/kept.sh`.

use std::time::Duration;

use cluster_tests::{ClusterOptions, by_name, eventually, run_command};
use sandkeeper_client::v1;
use test_containerd::Archive;
use test_networks::alone;
use tokio::time::sleep;

use super::rootless::Dev;
use super::saved;
use crate::builds::harness::{BASE, import, options, start};
use crate::steps::step;

const SCRIPT: &str = "containers/kept.sh";

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_stop_keeps_the_files_or_refuses() {
    alone(async || {
        let cluster = start(ClusterOptions { slots: 1, ..options(1, 2) }).await;
        step(&cluster, SCRIPT, &["files_are_kept_until_a_reset"]).await;
        step(&cluster, SCRIPT, &["many_stops", "6"]).await;
        step(&cluster, SCRIPT, &["a_refusal_stops_nothing", cluster.store_dir().to_str().unwrap()]).await;
        step(&cluster, SCRIPT, &["a_wake_waits_for_capacity"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, iproute2, busybox, docker-registry and jq"]
fn an_agent_without_root_keeps_them_too() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=1"]).await;
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
        step(&dev.cluster, SCRIPT, &["files_are_kept_until_a_reset"]).await;
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2, busybox and jq"]
fn a_saved_container_keeps_its_files_and_room() {
    alone(async || {
        let cluster = start(saved::options(1, 2)).await;
        for name in [
            "a_drain_keeps_what_it_cannot_save",
            "multipath_tcp_is_off",
            "parallel_forks_succeed",
            "a_resize_leaves_room",
        ] {
            step(&cluster, SCRIPT, &[name]).await;
        }
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2 and busybox"]
fn a_kill_during_a_stop_leaves_the_files_where_it_says() {
    alone(async || {
        let mut cluster = start(options(3, 1)).await;
        cluster.cli(&format!("create box --image {BASE} --mode strong -- exec sleep 3600")).await;
        for round in 0..6 {
            let sum = cluster.cli("exec box -- head -c 4000000 /dev/urandom >/data; md5sum /data").await;
            let leader = cluster.wait_leader().await;
            let stopping = tokio::spawn(run_command(cluster.admin_command("stop box --keep-files")));
            eventually("the stop has begun", || async {
                let found = cluster.client().get(by_name("box"), v1::ReadOptions::default()).await.unwrap();
                if found.sandbox.unwrap().phase() == v1::Phase::Running {
                    Err("it runs".to_owned())
                } else {
                    Ok(())
                }
            })
            .await;
            // This only varies the moment of the kill.
            sleep(Duration::from_millis(round / 2 * 300)).await;
            if round % 2 == 0 {
                cluster.kill_agent(0);
                cluster.start_agent(0);
            } else {
                cluster.kill_node(leader);
                cluster.start_node(leader);
            }
            let ended = stopping.await.unwrap();
            cluster.wait_ready().await;
            if ended.stderr.contains("are in the volume store") {
                cluster.cli("start box --wait").await;
            } else {
                ended.failed_saying(&["its files are still on agent a0"]);
            }
            let found = eventually("it runs", || async {
                let ended = cluster.try_cli("exec box -- md5sum /data").await;
                if ended.code == Some(0) { Ok(ended.stdout) } else { Err(ended.stderr) }
            });
            assert_eq!(found.await, sum);
        }
    });
}
