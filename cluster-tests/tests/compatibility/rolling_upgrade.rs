//! Upgrades a loaded cluster of each earlier release to the binary under test, one process at a time.
#![allow(clippy::print_stderr, reason = "the test reports its progress")]

use std::time::Duration;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, VolumeOptions, binary, eventually};
use test_containerd::Containerd;
use test_networks::alone;

use crate::cli::flags;
use crate::cluster_version::{wait_logged, wait_newest};
use crate::load::{self, Load};
use crate::release::{self, Release};
use crate::workloads::{AGENTS, CONTAINERS, Workload, runs_containers};
use crate::{history, reservations, retries, volumes};

/// One agent of each runtime is upgraded before the nodes.
const EARLY_AGENTS: usize = 2;
/// The agents with the runtime `process` that are upgraded before and after the nodes.
const EARLY_PROCESS_AGENT: usize = 0;
const LATE_PROCESS_AGENT: usize = 2;
/// The index of the agent for [`retries`]. It is upgraded last, because simulated sandboxes end with their agent.
const SIMULATED: usize = AGENTS;

#[test]
#[ignore = "needs root, containerd and loop devices; builds the release from git history"]
fn rolling_upgrade_from_the_first_release() {
    upgrade_from(release::FIRST);
}

#[test]
#[ignore = "needs root, containerd and loop devices; builds the release from git history"]
fn rolling_upgrade_from_the_second_release() {
    upgrade_from(release::SECOND);
}

#[test]
#[ignore = "needs root, containerd and loop devices; builds the release from git history"]
fn rolling_upgrade_from_the_third_release() {
    upgrade_from(release::THIRD);
}

#[test]
#[ignore = "needs root, containerd and loop devices; builds the release from git history"]
fn rolling_upgrade_from_the_fourth_release() {
    upgrade_from(release::FOURTH);
}

#[test]
#[ignore = "needs root, containerd and loop devices; builds the release from git history"]
fn rolling_upgrade_from_the_fifth_release() {
    upgrade_from(release::FIFTH);
}

fn upgrade_from(release: Release) {
    // The builds may need the network.
    release.binary();
    binary();
    alone(async move || {
        let mut daemons = [Containerd::busybox(), Containerd::busybox()];
        let mut cluster = Cluster::prepare(options(release)).await;
        for (agent, containerd) in (0..AGENTS).filter(|agent| runs_containers(*agent)).zip(&mut daemons) {
            let (agent, address) = (&mut cluster.agents[agent], containerd.address());
            containerd.share(&agent.data_dir);
            let own = format!(
                "--runtime containerd --pool {CONTAINERS} --containerd-address {}",
                address.display()
            );
            agent.flags.extend(flags(&own));
        }
        cluster.set_binary(&release.binary());
        cluster.start_all().await;
        Box::pin(upgrade(cluster, release)).await;
    });
}

async fn upgrade(mut cluster: Cluster, from: Release) {
    let (released, lacks_volumes) = (from.binary(), from == release::FIRST);
    assert_eq!(wait_newest(&cluster).await, from.cluster_version);
    let (mut residents, mut movers) = (Vec::new(), Vec::new());
    for agent in 0..AGENTS {
        residents.extend(Workload::residents(&cluster, agent, !lacks_volumes).await);
        if agent < EARLY_AGENTS && !lacks_volumes {
            movers.push(Workload::mover(&cluster, agent).await);
        }
    }
    let first = retries::send(&cluster, "retries").await;
    let load = Load::start(&cluster);
    let mut check = async |cluster: &Cluster, step: &str| {
        cluster.wait_ready().await;
        load.wait_progress().await;
        let revision = assert_equal_digests(cluster).await;
        for workload in residents.iter_mut().chain(&mut movers) {
            workload.check(cluster).await;
        }
        for mover in &mut movers {
            mover.relocate(cluster).await;
        }
        retries::assert_duplicates(cluster, "retries", &first).await;
        eprintln!("{step}: equal digests at revision {revision}");
    };
    check(&cluster, "all on the release").await;

    cluster.set_binary(binary());
    for agent in 0..EARLY_AGENTS {
        restart_agent(&mut cluster, agent);
    }
    check(&cluster, "a0 and a1 upgraded before the nodes").await;

    restart_from_snapshot(&mut cluster, &load, 0).await;
    check(&cluster, "n0 upgraded, with a snapshot from the release").await;
    cluster.make_leader(0).await;
    check(&cluster, "n0 leads two nodes of the release").await;
    if lacks_volumes {
        // A node of the release would ignore the fields for volumes, so the client must not let it create the sandbox.
        for node in [0, 1] {
            volumes::assert_refused(&cluster, node).await;
        }
    }

    if from == release::FIFTH {
        reservations::assert_refused(&cluster).await;
    }

    cluster.stop_node(1);
    cluster.start_node(1);
    check(&cluster, "n1 upgraded").await;

    cluster.set_binary(&released);
    restart_from_snapshot(&mut cluster, &load, 2).await;
    check(&cluster, "n2 on the release, with a snapshot from an upgraded node").await;
    cluster.make_leader(2).await;
    check(&cluster, "n2 leads two upgraded nodes").await;

    cluster.make_leader(0).await;
    let status = cluster.client_of(&[0]).status().await.unwrap();
    if status.reads_cluster_version > from.cluster_version {
        // The leader has asked the members for their versions, and found that n2 holds it back.
        wait_logged(&cluster, 0, &["n2", &format!("version {}", from.cluster_version)]).await;
    }
    cluster.stop_node(2);
    load.wait_progress().await;
    let status = cluster.client_of(&[0]).status().await.unwrap();
    assert_eq!(status.cluster_version, from.cluster_version, "the version rose before the last upgrade");
    cluster.set_binary(binary());
    cluster.start_node(2);
    let version = wait_newest(&cluster).await;
    check(&cluster, &format!("n2 upgraded, cluster version {version}")).await;
    if lacks_volumes {
        volumes::assert_not_placed(&cluster, "simulated").await;
    }

    assert_eq!(reservations::reserved_on(&cluster, EARLY_PROCESS_AGENT, "early").await, 50);
    assert_eq!(reservations::reserved_on(&cluster, LATE_PROCESS_AGENT, "before").await, 1_000);

    for agent in EARLY_AGENTS..AGENTS {
        restart_agent(&mut cluster, agent);
        check(&cluster, &format!("a{agent} upgraded")).await;
    }
    assert_eq!(reservations::reserved_on(&cluster, LATE_PROCESS_AGENT, "after").await, 50);
    assert_eq!(reservations::reserved_by(&cluster, "before").await, 1_000);

    assert_eq!(version, u64::from(sandkeeper_statemachine::CLUSTER_VERSION));
    if !lacks_volumes {
        for workload in &mut residents {
            workload.assert_checkpoint(&cluster).await;
            workload.relocate(&cluster).await;
        }
    }
    finish(cluster, load).await;
}

/// Checks the history of the load, and upgrades the last agent.
async fn finish(mut cluster: Cluster, load: Load) {
    let acknowledged = load.stop().await;
    cluster.wait_identical().await;
    for node in 0..3 {
        eventually("the node has fetched the history before its snapshot", || async {
            let missing = cluster.client_of(&[node]).status().await.unwrap().history_missing_entries;
            if missing == 0 { Ok(()) } else { Err(format!("n{node} lacks {missing} entries")) }
        })
        .await;
        load::assert_recorded_once(&acknowledged, &history::events(&cluster, node).await);
    }
    cluster.assert_nobody_diverged();
    eprintln!("{} acknowledged operations are in the history of every node", acknowledged.len());
    cluster.terminate_all().await;
    restart_agent(&mut cluster, SIMULATED);
    eventually("the upgraded agent has declared its disk", || async {
        let agents = cluster.wait_identical().await.agents;
        let simulated = agents.into_iter().find(|agent| agent.agent_id == "simulated").unwrap();
        if simulated.total.is_some_and(|all| all.disk_bytes > 0) {
            Ok(())
        } else {
            Err(format!("{simulated:?}"))
        }
    })
    .await;
    volumes::assert_usable(&cluster, "simulated").await;
}

fn options(from: Release) -> ClusterOptions {
    let volumes = (from != release::FIRST)
        .then(|| VolumeOptions { checkpoint_interval: Duration::from_secs(30), ..VolumeOptions::default() });
    let disk = if volumes.is_some() { "--disk 1GiB" } else { "" };
    let agent = |name: String, own: &str| AgentOptions {
        flags: flags(&format!(
            "--slots 32 --cpu 8 --memory 8GiB --terminate-grace 0s --label name={name} {own}"
        )),
        name,
    };
    let simulated = agent("simulated".into(), "--runtime simulated --pool simulated --label zone=a");
    ClusterOptions {
        agents: 0,
        volumes,
        fleet: (0..AGENTS).map(|index| agent(format!("a{index}"), disk)).chain([simulated]).collect(),
        // A node that misses more than ten entries before a snapshot is sent the snapshot.
        server_flags: flags("--catch-up-entries 10 --request-retention 1d --lost-after 1m"),
        ..ClusterOptions::default()
    }
}

fn restart_agent(cluster: &mut Cluster, agent: usize) {
    cluster.stop_agent(agent);
    cluster.start_agent(agent);
}

/// Stops a node, and starts it once both other nodes have purged the entries that it needs.
async fn restart_from_snapshot(cluster: &mut Cluster, load: &Load, node: usize) {
    cluster.stop_node(node);
    let leader = cluster.wait_leader().await;
    let last_index = cluster.client_of(&[leader]).status().await.unwrap().last_log_index;
    load.wait_progress().await;
    for other in cluster.running() {
        let client = cluster.client_of(&[other]);
        eventually("the log is purged", || async {
            client.trigger_snapshot().await.map_err(|error| error.to_string())?;
            let purged = client.status().await.unwrap().purged_index;
            if purged > last_index {
                Ok(())
            } else {
                Err(format!("n{other} purged {purged} of {last_index}"))
            }
        })
        .await;
    }
    cluster.start_node(node);
    eventually("the node installs a snapshot", || async {
        let status = cluster.client_of(&[node]).status().await.map_err(|error| error.to_string())?;
        if status.snapshot_index > last_index { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// Compares the digests of all three nodes at one revision, and returns that revision.
async fn assert_equal_digests(cluster: &Cluster) -> u64 {
    let verified = eventually("every node reports its digests", || async {
        let verified = cluster.client().verify().await.map_err(|error| error.to_string())?;
        if verified.nodes.iter().all(|node| node.error.is_empty()) {
            Ok(verified)
        } else {
            Err(format!("{verified:?}"))
        }
    })
    .await;
    assert!(verified.identical && verified.nodes.len() == 3, "{verified:#?}");
    verified.revision
}
