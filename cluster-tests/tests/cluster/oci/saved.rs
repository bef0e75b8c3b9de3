//! Containers with `--save-memory`. Most checks are shell functions in `cluster-tests/tests/scripts/containers/memory.sh`.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, eventually, run_command};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_networks::alone;
use tokio::time::sleep;

use super::processes_with;
use crate::builds::harness::{self, BASE, start};
use crate::builds::mirror::Mirror;
use crate::conformance::network::{ALLOWED, FORBIDDEN, World};
use crate::steps::step;

const SCRIPT: &str = "containers/memory.sh";
/// One process, which responds with a random word and a count. It starts no other.
const SERVER: &str = r#"read -r word </proc/sys/kernel/random/uuid; n=0
    while read -r _ </tmp/in; do echo "$word $((n += 1))" >/tmp/out; done"#;
/// A kill comes up to this long after the command has started. A debug build needs about as long for it.
const MAX_DELAY_MILLIS: u64 = 1_500;

/// A cluster whose agents save memory. The class `runc` has that runtime.
pub fn options(nodes: usize, agents: usize) -> ClusterOptions {
    let volumes = Some(VolumeOptions { disk_bytes: 200 << 30, ..VolumeOptions::default() });
    let mut options = ClusterOptions { volumes, ..Mirror::options(nodes, agents) };
    options.agent_flags.push("--allow-save-memory".to_owned());
    options
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, runc, nft, iproute2, busybox and jq"]
fn processes_continue_on_another_agent() {
    alone(async || {
        let mut options = options(1, 2);
        options.agent_flags.push("--runtime-class=real=runc".to_owned());
        let cluster = start(options).await;
        step(&cluster, SCRIPT, &["processes_continue_on_another_agent"]).await;
        step(&cluster, SCRIPT, &["processes_continue_on_another_agent", "--runtime-class=real"]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2, busybox and jq"]
fn forks_drains_and_templates_keep_the_memory() {
    alone(async || {
        let cluster = start(options(1, 2)).await;
        for name in [
            "refusals",
            "a_failed_save_leaves_the_container_whole",
            "forks_diverge_and_a_drain_moves_them",
            "a_fork_can_leave_the_memory_out",
            "a_moved_mount_does_not_become_writable",
            "a_template_starts_from_a_golden_instance",
        ] {
            step(&cluster, SCRIPT, &[name]).await;
        }
    });
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2, busybox and jq"]
fn four_slots_serve_forty_sandboxes_in_turns() {
    alone(async || {
        let cluster = start(ClusterOptions { slots: 4, ..options(1, 1) }).await;
        step(&cluster, SCRIPT, &["in_turns", "40"]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2 and busybox"]
fn an_idle_container_takes_little_of_the_store() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        let stored = || {
            let du = std::process::Command::new("du").arg("-sm").arg(cluster.store_dir()).output().unwrap();
            String::from_utf8(du.stdout).unwrap().split('\t').next().unwrap().parse::<u64>().unwrap()
        };
        let before = stored();
        cluster
            .cli(&format!("create idle --image {BASE} --save-memory --mode strong -- exec sleep 600"))
            .await;
        cluster.cli("suspend idle").await;
        eventually("the memory is in the store", || async {
            let volumes = cluster.cli("volume list").await;
            if volumes.contains("DETACHED") && stored() > before { Ok(()) } else { Err(volumes) }
        })
        .await;
        assert!(stored() - before < 8, "{} MiB", stored() - before);
    });
}

#[test]
#[ignore = "needs root, crun, iproute2, busybox and jq"]
fn an_agent_must_allow_it() {
    alone(async || step(&start(harness::options(1, 1)).await, SCRIPT, &["needs_the_flag"]).await);
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2 and busybox"]
fn a_restored_container_has_its_current_egress_rules() {
    alone(async || {
        let (_world, cluster) = (World::start(), start(options(1, 1)).await);
        let flags = format!("--image {BASE} --save-memory --egress-allow {FORBIDDEN}");
        cluster.cli(&format!("create box --mode strong {flags} -- exec sleep 3600")).await;
        let reaches = async |host| {
            cluster.try_cli(&format!("exec box -- nc -w 5 {host} 80 -e true")).await.code == Some(0)
        };
        assert!(reaches(FORBIDDEN).await);
        cluster.cli("suspend box").await;
        cluster.cli(&format!("update box --egress-allow {ALLOWED}")).await;
        cluster.cli("resume box").await;
        assert!(reaches(ALLOWED).await && !reaches(FORBIDDEN).await);
    });
}

/// Runs `work`, and checks meanwhile that at most one shell has this text in its command line.
async fn with_one_copy<T>(text: &str, work: impl Future<Output = T>) -> T {
    let watch = async {
        loop {
            let mut found = processes_with(text);
            found.retain(|(name, _)| name == "sh");
            assert!(found.len() <= 1, "two copies exist: {found:?}");
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        done = Box::pin(work) => done,
        never = watch => never,
    }
}

async fn ask(cluster: &Cluster) -> String {
    cluster.cli("exec box -- echo >/tmp/in; cat /tmp/out").await
}

/// Resumes the sandbox, as a user would after an interrupted command.
async fn bring_back(cluster: &Cluster) {
    eventually("the sandbox runs again", || async {
        let resumed = cluster.try_cli("resume box").await;
        let entered = cluster.try_cli("exec box -- test -p /tmp/out").await;
        if entered.code == Some(0) { Ok(()) } else { Err(format!("{resumed:?}, {entered:?}")) }
    })
    .await;
}

/// `SANDKEEPER_TEST_SEED` selects the delays of the kills.
#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2 and busybox"]
fn a_kill_during_a_suspend_or_resume_leaves_one_whole_copy() {
    alone(async || {
        let seed = std::env::var("SANDKEEPER_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
        let (mut rng, mut cluster) = (StdRng::seed_from_u64(seed), start(options(3, 2)).await);
        let mark = format!("server of {}", std::process::id());
        let command = format!("mkfifo /tmp/in /tmp/out; {SERVER} # {mark}");
        cluster.cli(&format!("create box --image {BASE} --save-memory --mode strong -- {command}")).await;
        bring_back(&cluster).await;
        let word = ask(&cluster).await.replace(" 1\n", "");
        let faults = ["agents", "agents", "leader"].map(|victim| [(victim, "suspend"), (victim, "resume")]);
        for ((victim, operation), count) in faults.concat().repeat(3).into_iter().zip(2..) {
            let delay =
                Duration::from_millis(rng.random_range(0..MAX_DELAY_MILLIS) >> rng.random_range(0..3));
            let round = async {
                if operation == "resume" {
                    cluster.cli("suspend box").await;
                }
                let leader = cluster.wait_leader().await;
                let running = tokio::spawn(run_command(cluster.command(&format!("{operation} box"))));
                sleep(delay).await;
                if victim == "leader" {
                    cluster.kill_node(leader);
                    cluster.wait_leader().await;
                    cluster.start_node(leader);
                } else {
                    for agent in 0..cluster.agents.len() {
                        cluster.kill_agent(agent);
                        cluster.start_agent(agent);
                    }
                }
                let ended = running.await.unwrap();
                cluster.wait_ready().await;
                bring_back(&cluster).await;
                (ask(&cluster).await, ended)
            };
            let (found, ended) = with_one_copy(&mark, round).await;
            let fault = format!("seed {seed}: {victim} killed {delay:?} into the {operation}");
            assert_eq!(found, format!("{word} {count}\n"), "{fault}: {ended:?}");
        }
        cluster.assert_nobody_diverged();
    });
}
