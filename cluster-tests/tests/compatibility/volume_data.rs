//! The binary under test opens the volumes, the store and the backup that commit 6800da9c wrote.

use std::os::unix::fs::symlink;
use std::path::PathBuf;

use cluster_tests::{Cluster, eventually};

use crate::cli::{json, run, text};
use crate::cluster_version::wait_newest;
use crate::fixture;
use crate::volume_fixture::{BASE, CACHED, CHECKPOINTED, CLONE, PINNED, archive, content, options};

/// Unpacks the archive into a cluster that is not started yet. `a0` is the released agent, and `a1` a new one. They
/// reach the store only once the returned path links to it.
async fn unpack() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::prepare(options(2)).await;
    run("tar", &["--no-same-owner", "-xzf", text(&archive()), "-C", text(cluster.folder())]).await;
    let share = cluster.folder().join("share");
    for agent in &mut cluster.agents {
        agent.flags.push(format!("--volume-store={}", text(&share)));
    }
    (cluster, share)
}

/// Starts an agent, and waits until this run of it is registered.
async fn start_agent(cluster: &mut Cluster, index: usize) {
    let line = format!("-o json agents get {}", cluster.agents[index].name);
    let incarnation = async |cluster: &Cluster| {
        let found: serde_json::Value = serde_json::from_str(&cluster.try_cli(&line).await.stdout).ok()?;
        Some(found["agent"]["incarnation"].clone())
    };
    let before = incarnation(cluster).await;
    cluster.start_agent(index);
    let cluster = &*cluster;
    eventually("the agent is registered", || async {
        if incarnation(cluster).await == before { Err(format!("{before:?}")) } else { Ok(()) }
    })
    .await;
}

/// Checks that `dir` has exactly these files, with their contents. `command` runs a script in a sandbox.
async fn assert_files(cluster: &Cluster, command: &str, dir: &str, files: &[&str]) {
    let compare: Vec<_> = files.iter().map(|file| format!("{} | cmp - {file}", content(file))).collect();
    let listed = cluster.cli(&format!("{command} -- cd {dir} && {} && ls -A", compare.join(" && "))).await;
    assert_eq!(listed.lines().collect::<Vec<_>>(), files, "{command}");
}

/// Starts each sandbox unless it runs, and checks its agent and its home.
async fn assert_homes(cluster: &Cluster, agent: &str, pinned: &[&str]) {
    for (name, files) in [("cached", CACHED), ("clone", CLONE), ("pinned", pinned)] {
        cluster.cli(&format!("start {name} --wait")).await;
        assert_eq!(json(cluster, &format!("get {name}")).await["sandbox"]["agent_id"], agent, "{name}");
        assert_files(cluster, &format!("exec {name}"), "~", files).await;
    }
}

async fn assert_snapshot(cluster: &Cluster) {
    assert_files(cluster, "run --volume data:/data", "/data", BASE).await;
    assert_files(cluster, "run --home-from base", "~", BASE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_node_directory_verifies_and_lists_its_volumes() {
    let (mut cluster, _) = unpack().await;
    let verified = fixture::inspect(&cluster, "--verify").await;
    assert_eq!(verified["sound"], true, "{verified:#}");
    cluster.start_node(0);
    wait_newest(&cluster).await;
    let listed = json(&cluster, "volume list").await;
    let volumes = listed["volumes"].as_array().unwrap().iter();
    let mut pins: Vec<_> =
        volumes.map(|one| (one["name"].as_str().unwrap(), one["pinned"] == true)).collect();
    pins.sort_unstable();
    assert_eq!(pins, [("cached.home", false), ("clone.home", false), ("data", false), ("pinned.home", true)]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn the_agents_copies_open_without_the_store_and_then_move_through_it() {
    let (mut cluster, share) = unpack().await;
    cluster.start_node(0);
    wait_newest(&cluster).await;
    start_agent(&mut cluster, 0).await;
    assert_homes(&cluster, "a0", PINNED).await;

    // The new checkpoints build on the released ones.
    symlink(cluster.store_dir(), share).unwrap();
    start_agent(&mut cluster, 1).await;
    cluster.cli("agents drain a0").await;
    assert_homes(&cluster, "a1", PINNED).await;
    assert_snapshot(&cluster).await;
    let snapshots = json(&cluster, "volume snapshot list").await;
    assert_eq!(snapshots["snapshots"].as_array().unwrap().len(), 1, "nothing is salvaged: {snapshots:#}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn the_backup_and_the_store_restore_every_checkpoint_on_a_new_agent() {
    let (mut cluster, share) = unpack().await;
    symlink(cluster.store_dir(), share).unwrap();
    cluster.nodes[0].data_dir = cluster.folder().join("restored");
    fixture::restore(&cluster).await;
    cluster.start_node(0);
    wait_newest(&cluster).await;
    start_agent(&mut cluster, 1).await;
    for line in ["agents cordon a0", "cluster confirm-restore", "volume unpin pinned.home --force"] {
        cluster.cli(line).await;
    }
    assert_homes(&cluster, "a1", CHECKPOINTED).await;
    assert_snapshot(&cluster).await;
}
