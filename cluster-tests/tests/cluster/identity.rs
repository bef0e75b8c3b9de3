//! Agents and control nodes that run from a copy of another's data directory.

use std::path::Path;
use std::process::Command;

use cluster_tests::{Cluster, ClusterOptions, Cut, Ended, children_of, eventually, run_program};
use sandkeeper_client::v1;
use test_ports::Ports;

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn replace(data_dir: &Path, older: &Path) {
    std::fs::remove_dir_all(data_dir).unwrap();
    std::fs::rename(older, data_dir).unwrap();
}

/// Runs an agent that knows only the address of a follower.
async fn run_agent(cluster: &Cluster, data_dir: &Path) -> Ended {
    let (servers, data_dir) = (&cluster.nodes[cluster.follower().await].api, data_dir.to_str().unwrap());
    run_program(cluster.binary(), ["agent", "--agent-id", "a0", "--data-dir", data_dir, "--servers", servers])
        .await
}

async fn wait_start(cluster: &Cluster, start: u64) {
    eventually("the agent has registered again", || async {
        let found = cluster.client().get_agent("a0", v1::ReadOptions::default()).await;
        let incarnation = found.map_err(|error| error.to_string())?.agent.unwrap().incarnation.unwrap();
        if incarnation.start == start { Ok(()) } else { Err(format!("{incarnation:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_agent_is_rejected_and_stays_rejected() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..ClusterOptions::default() }).await;
    let (original, clone) = (cluster.agents[0].data_dir.clone(), cluster.folder().join("clone"));
    cluster.stop_agent(0);
    copy(&original, &clone);
    cluster.start_agent(0);
    wait_start(&cluster, 2).await;
    cluster.cli("create web --mode strong -- sleep 600").await;
    let web = cluster.client().get(cluster_tests::by_name("web"), v1::ReadOptions::default()).await.unwrap();
    let id = web.sandbox.unwrap().sandbox_id;
    let processes = children_of(&id);

    // The clone has the same start counter as the original, and then a higher one.
    for _ in 0..2 {
        run_agent(&cluster, &clone).await.failed_saying(&["copy of the same data directory", "--agent-id"]);
        run_agent(&cluster, &clone).await.failed_saying(&["DUPLICATE", "empty --data-dir"]);
        std::fs::remove_file(clone.join("DUPLICATE")).unwrap();
    }
    run_agent(&cluster, &cluster.folder().join("new")).await.failed_saying(&["different ledger"]);
    let logs: String = (0..3).map(|node| cluster.log_of(node)).collect();
    assert!(logs.contains("two agents run from copies of the same data directory"), "{logs}");
    wait_start(&cluster, 2).await;
    assert_eq!(cluster.wait_phase(&id, v1::Phase::Running).await.generation, 1);
    assert_eq!(children_of(&id), processes);
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_may_restart_at_once_even_if_its_old_connections_stay_open() {
    let options = ClusterOptions { agents: 1, proxies: true, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    for start in 2..6 {
        cluster.kill_agent(0);
        cluster.start_agent(0);
        wait_start(&cluster, start).await;
    }
    // As after a power cut, the nodes never learn that the old connections are dead.
    cluster.cut(0, Cut::Both);
    cluster.kill_agent(0);
    let _old_connections = cluster.agents[0].proxy.take();
    cluster.start_agent(0);
    wait_start(&cluster, 6).await;
    cluster.cli("run job -- true").await;
    assert!(!cluster.agents[0].data_dir.join("DUPLICATE").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_control_node_is_rejected() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 0, ..ClusterOptions::default() }).await;
    let (index, clone) = (cluster.follower().await, cluster.folder().join("clone"));
    cluster.stop_node(index);
    copy(&cluster.nodes[index].data_dir, &clone);
    cluster.start_node(index);
    cluster.wait_identical().await;

    let (node, ports) = (&cluster.nodes[index], Ports::take(3));
    let [api, peer, http] = [0, 1, 2].map(|index| ports.addresses()[index].clone());
    let listen = ["--listen-api", &api, "--listen-peer", &peer, "--listen-http", &http];
    let flags = ["server", "--name", &node.name, "--data-dir", clone.to_str().unwrap()];
    let ended = run_program(cluster.binary(), flags.into_iter().chain(listen)).await;
    ended.failed_saying(&["already running at", &node.peer, "copy of its data directory"]);
    let members = cluster.cli("cluster members -o json").await;
    assert!(members.contains(&node.peer) && !members.contains(&peer), "{members}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_an_older_data_directory_is_reported_and_gets_its_entries_again() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 0, ..ClusterOptions::default() }).await;
    let (index, older) = (cluster.follower().await, cluster.folder().join("older"));
    let data_dir = cluster.nodes[index].data_dir.clone();
    cluster.stop_node(index);
    copy(&data_dir, &older);
    cluster.start_node(index);
    cluster.cli("quota set -n team --sandboxes 1").await;
    cluster.wait_identical().await;

    let leader = cluster.wait_leader().await;
    cluster.stop_node(index);
    replace(&data_dir, &older);
    cluster.start_node(index);
    cluster.wait_identical().await;
    eventually("the leader reports the loss", || async {
        let log = cluster.log_of(leader);
        if log.contains("lost log entries that it had acknowledged") { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_if_a_majority_has_lost_entries_that_it_has_committed() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 0, ..ClusterOptions::default() }).await;
    let survivor = cluster.wait_leader().await;
    let others = [1, 2].map(|offset| (survivor + offset) % 3);
    let older = |cluster: &Cluster, index: usize| cluster.folder().join(format!("older-{index}"));
    for index in others {
        cluster.stop_node(index);
        copy(&cluster.nodes[index].data_dir, &older(&cluster, index));
        cluster.start_node(index);
        cluster.wait_identical().await;
    }
    // Each entry stores the commit index of the previous one.
    for sandboxes in 1..5 {
        cluster.cli(&format!("quota set -n team --sandboxes {sandboxes}")).await;
    }
    (0..3).for_each(|index| cluster.kill_node(index));

    for index in others {
        replace(&cluster.nodes[index].data_dir, &older(&cluster, index));
        cluster.start_node(index);
    }
    cluster.wait_leader_among(&others).await;
    cluster.start_node(survivor);
    let (code, log) = cluster.wait_ended(survivor).await;
    assert!(code == Some(1) && log.contains("the leader lacks log entries"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_an_older_ledger_is_rejected_once_and_reuses_no_incarnation() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..ClusterOptions::default() }).await;
    let (data_dir, older) = (cluster.agents[0].data_dir.clone(), cluster.folder().join("older"));
    copy(&data_dir, &older);
    for start in 2..5 {
        cluster.kill_agent(0);
        cluster.start_agent(0);
        wait_start(&cluster, start).await;
    }
    cluster.kill_agent(0);
    replace(&data_dir, &older);
    run_agent(&cluster, &data_dir).await.failed_saying(&["is an older copy", "start it again"]);
    cluster.start_agent(0);
    wait_start(&cluster, 5).await;
}
