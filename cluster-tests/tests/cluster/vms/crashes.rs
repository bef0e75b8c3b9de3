//! Kills the agents, QEMU or the leader during a suspend or a resume.

#![expect(clippy::print_stdout, reason = "a failure is reproduced from the printed faults")]

use std::time::Duration;

use cluster_tests::blocking::eventually_every;
use cluster_tests::{Cluster, ClusterOptions, eventually, run_command};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sandkeeper_client::v1::{Phase, Suspension};
use tokio::time::{Instant, sleep};

use super::counter::{COUNTER, assert_continues, count, sandbox};
use super::harness::{VM, VmCluster, options, qemu_pids};

/// A fault comes up to this long after QEMU is due to be saved or restored, which takes about as long.
const MAX_DELAY_MILLIS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Agents,
    Qemu,
    Leader,
}

/// The one QEMU of the cluster, if it has one.
fn only_qemu(cluster: &Cluster) -> Option<i32> {
    let pids: Vec<_> = (0..cluster.agents.len()).flat_map(|agent| qemu_pids(cluster, agent)).collect();
    assert!(pids.len() <= 1, "two copies are running: {pids:?}");
    pids.first().copied()
}

/// Runs `work`, and checks meanwhile that at most one copy is running.
async fn watched<T>(cluster: &Cluster, work: impl Future<Output = T>) -> T {
    let watch = async {
        loop {
            only_qemu(cluster);
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        done = Box::pin(work) => done,
        never = watch => never,
    }
}

async fn strike(cluster: &mut Cluster, victim: Victim, leader: usize) {
    match victim {
        Victim::Agents => {
            for agent in 0..cluster.agents.len() {
                cluster.kill_agent(agent);
                cluster.start_agent(agent);
            }
        }
        // It may have exited meanwhile.
        Victim::Qemu => _ = only_qemu(cluster).map(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL)),
        Victim::Leader => {
            cluster.kill_node(leader);
            cluster.wait_leader().await;
            cluster.start_node(leader);
        }
    }
}

/// Does what a user would until the sandbox responds again.
async fn bring_back(cluster: &Cluster) {
    eventually("the sandbox runs again", || async {
        let found = sandbox(cluster, "box").await;
        let command = match found.phase() {
            Phase::Running => "exec box -- true",
            Phase::Failed => "start box",
            Phase::Suspended if found.suspension() == Suspension::Saved => "resume box",
            _ => return Err(format!("{found:?}")),
        };
        let ended = cluster.try_cli(command).await;
        if found.phase() == Phase::Running && ended.code == Some(0) {
            Ok(())
        } else {
            Err(format!("{ended:?}"))
        }
    })
    .await;
}

/// Each round has all six faults. `SANDKEEPER_TEST_SEED` selects their delays, and whether the sandbox moves.
async fn campaign(rounds: usize, default_seed: u64) {
    let seed = std::env::var("SANDKEEPER_TEST_SEED").map_or(default_seed, |seed| seed.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = VmCluster::start(ClusterOptions { nodes: 3, ..options(2) }).await;
    cluster.cli(&format!("create box {VM} --home-size 16MiB --mode strong -- {COUNTER}")).await;
    let mut before = count(&cluster, "box").await;
    let faults = [Victim::Agents, Victim::Leader, Victim::Qemu]
        .map(|victim| [(victim, "suspend"), (victim, "resume")]);
    for (victim, operation) in faults.concat().repeat(rounds) {
        let began = Instant::now();
        let (delay, moves) =
            (Duration::from_millis(rng.random_range(0..MAX_DELAY_MILLIS)), rng.random_bool(0.3));
        let agent = sandbox(&cluster, "box").await.agent_id;
        if moves {
            cluster.cli(&format!("agents cordon {agent}")).await;
        }
        if operation == "resume" {
            watched(&cluster, cluster.cli("suspend box")).await;
        }
        let leader = cluster.wait_leader().await;
        let mut running = tokio::task::JoinSet::new();
        running.spawn(run_command(cluster.command(&format!("{operation} box"))));
        eventually("QEMU runs", || async { only_qemu(&cluster).ok_or_else(String::new) }).await;
        watched(&cluster, sleep(delay)).await;
        strike(&mut cluster, victim, leader).await;
        let ended = watched(&cluster, running.join_all()).await;
        watched(&cluster, bring_back(&cluster)).await;

        let after = count(&cluster, "box").await;
        let fault = format!("seed {seed}: {victim:?} killed {delay:?} into the {operation} (moves: {moves})");
        let is_kept = after.process == before.process;
        println!("{fault}: memory kept: {is_kept}; took {:?}", began.elapsed());
        assert!(after.value > before.value, "{fault}: {before:?}, then {after:?}");
        assert!(is_kept || victim == Victim::Qemu, "{fault}: the memory is lost: {ended:?}");
        assert!(only_qemu(&cluster).is_some());
        before = after;
        if moves {
            cluster.cli(&format!("agents uncordon {agent}")).await;
        }
    }
    cluster.assert_nobody_diverged();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn a_kill_during_a_suspend_or_resume_leaves_one_copy_whose_memory_matches_its_disk() {
    campaign(1, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn a_restore_finishes_when_its_agent_is_stopped_killed_or_lost_at_each_step() {
    let server_flags = vec!["--lost-after=5s".to_owned()];
    let mut cluster = VmCluster::start(ClusterOptions { server_flags, ..options(1) }).await;
    cluster.cli(&format!("create box {VM} --home-size 16MiB --mode strong -- {COUNTER}")).await;
    let (mut before, id) = (count(&cluster, "box").await, sandbox(&cluster, "box").await.sandbox_id);
    let dir = cluster.agents[0].data_dir.join("sandboxes").join(&id);
    // Each fault comes when this file of the sandbox has this text.
    for (file, text, fault) in [
        ("instructions.json", "", "kill"),
        ("instructions.json", "", "lose"),
        ("spec.json", "", "kill"),
        ("vm-record.json", "", "stop"),
        ("vm-record.json", "", "lose"),
        ("vm-record.json", r#""memory_consumed":true"#, "kill"),
    ] {
        cluster.cli("suspend box").await;
        eventually("the saved generation is removed", || async {
            if dir.exists() { Err(String::new()) } else { Ok(()) }
        })
        .await;
        let resume = tokio::spawn(run_command(cluster.command("resume box")));
        eventually_every(Duration::from_millis(1), &format!("{file} appears"), || {
            std::fs::read_to_string(dir.join(file)).is_ok_and(|found| found.contains(text))
        });
        println!("{fault} at {file} {text}");
        if fault == "stop" {
            cluster.stop_agent(0)
        } else {
            cluster.kill_agent(0)
        }
        if fault == "lose" {
            cluster.wait_phase(&id, Phase::Lost).await;
        }
        cluster.start_agent(0);
        let resumed = watched(&cluster, resume).await.unwrap();
        assert_eq!(resumed.code, Some(0), "{resumed:?}");
        cluster.wait_ready().await;
        cluster.wait_phase(&id, Phase::Running).await;
        before = assert_continues(&cluster, "box", &before).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU, and minutes"]
async fn many_kills_during_suspends_and_resumes() {
    campaign(20, rand::random()).await;
}
