//! The steps that most volume tests share.

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, by_name, eventually};
use sandkeeper_client::v1;

pub const MIB: u64 = 1 << 20;
/// The flags of `create` for a small home.
pub const HOME: &str = "--home --home-size 32MiB";
/// The file that most tests keep in a home.
pub const FILE: &str = "/home/agent/file";

/// One control node, two process agents and a directory store.
pub fn options() -> ClusterOptions {
    ClusterOptions { nodes: 1, volumes: Some(VolumeOptions::default()), ..ClusterOptions::default() }
}

pub fn flags(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

/// Creates an idle sandbox, and waits until it runs.
pub async fn create(cluster: &Cluster, name: &str, flags: &str) -> v1::Sandbox {
    cluster.cli(&format!("create {name} {flags} --mode strong -- exec sleep 600")).await;
    sandbox(cluster, name).await
}

/// Starts a stopped sandbox, and waits until it runs.
pub async fn start(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.cli(&format!("start {name} --wait")).await;
    let started = sandbox(cluster, name).await;
    assert_eq!(started.phase(), v1::Phase::Running, "{started:?}");
    started
}

/// Drains the agent of a sandbox, and returns the sandbox once it runs on another agent.
pub async fn drain(cluster: &Cluster, before: &v1::Sandbox, flags: &str) -> v1::Sandbox {
    cluster.cli(&format!("agents drain {} {flags}", before.agent_id)).await;
    let moved = wait_restarted(cluster, before).await;
    assert_ne!(moved.agent_id, before.agent_id);
    cluster.cli(&format!("agents uncordon {}", before.agent_id)).await;
    moved
}

/// Runs a shell script in a sandbox, and returns its trimmed output.
pub async fn exec(cluster: &Cluster, name: &str, script: &str) -> String {
    cluster.cli(&format!("exec {name} -- {script}")).await.trim().to_owned()
}

/// Replaces a file with 2 MiB of random bytes, without a sync. Returns their digest.
pub async fn write(cluster: &Cluster, name: &str, path: &str) -> String {
    exec(cluster, name, &format!("head -c {} /dev/urandom > {path} && md5sum < {path}", 2 * MIB)).await
}

/// Returns the digest of a file, as [`write`] does.
pub async fn read(cluster: &Cluster, name: &str, path: &str) -> String {
    exec(cluster, name, &format!("md5sum < {path}")).await
}

/// Runs a script in a new sandbox whose home is created from a snapshot. Returns its trimmed output.
pub async fn run_from(cluster: &Cluster, snapshot: &str, script: &str) -> String {
    cluster.cli(&format!("run --home-from {snapshot} -- {script}")).await.trim().to_owned()
}

/// Returns the digest of [`FILE`] in a snapshot.
pub async fn read_snapshot(cluster: &Cluster, snapshot: &str) -> String {
    run_from(cluster, snapshot, &format!("md5sum < {FILE}")).await
}

pub async fn sandbox(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap()
}

/// The index of a sandbox's agent.
pub fn agent_of(cluster: &Cluster, sandbox: &v1::Sandbox) -> usize {
    cluster.agents.iter().position(|agent| agent.name == sandbox.agent_id).unwrap()
}

/// Waits until a later generation of the same sandbox runs.
pub async fn wait_restarted(cluster: &Cluster, before: &v1::Sandbox) -> v1::Sandbox {
    let after = eventually(&format!("{} runs as a later generation", before.name), || async {
        let found = sandbox(cluster, &before.name).await;
        let runs = found.generation > before.generation && found.phase() == v1::Phase::Running;
        if runs { Ok(found) } else { Err(format!("{found:?}")) }
    })
    .await;
    assert_eq!(after.sandbox_id, before.sandbox_id);
    after
}

pub fn volume_ref(name: &str) -> v1::VolumeRef {
    v1::VolumeRef { name: name.to_owned(), ..v1::VolumeRef::default() }
}

pub async fn volume(cluster: &Cluster, name: &str) -> v1::Volume {
    cluster.client().get_volume(volume_ref(name), v1::ReadOptions::default()).await.unwrap().volume.unwrap()
}

pub async fn volumes(cluster: &Cluster) -> Vec<v1::Volume> {
    cluster.client().list_volumes(v1::ListVolumesRequest::default()).await.unwrap().volumes
}

pub async fn wait_volume(
    cluster: &Cluster,
    name: &str,
    what: &str,
    holds: impl Fn(&v1::Volume) -> bool,
) -> v1::Volume {
    eventually(&format!("volume {name} {what}"), || async {
        let found = volume(cluster, name).await;
        if holds(&found) { Ok(found) } else { Err(format!("{found:?}")) }
    })
    .await
}

/// Makes a checkpoint, and returns it.
pub async fn checkpoint(cluster: &Cluster, name: &str) -> v1::Checkpoint {
    cluster.cli(&format!("volume checkpoint {name}")).await;
    volume(cluster, name).await.last_checkpoint.unwrap()
}

/// Requests a checkpoint, and does not wait for it.
pub async fn request_checkpoint(cluster: &Cluster, name: &str) {
    let request = v1::CheckpointVolumeRequest { r#ref: Some(volume_ref(name)), no_wait: true };
    cluster.client().checkpoint_volume(request).await.unwrap();
}

pub async fn snapshots(cluster: &Cluster) -> Vec<v1::VolumeSnapshot> {
    let request = v1::ListVolumeSnapshotsRequest::default();
    cluster.client().list_volume_snapshots(request).await.unwrap().snapshots
}

/// Waits until a volume has a usable salvage snapshot.
pub async fn wait_salvaged(cluster: &Cluster, volume: &str) -> v1::VolumeSnapshot {
    eventually(&format!("a copy of {volume} is salvaged"), || async {
        let all = snapshots(cluster).await;
        let salvaged = all.iter().find(|one| one.volume == volume && one.name.starts_with("salvage-"));
        salvaged.filter(|one| !one.uploading).cloned().ok_or_else(|| format!("{all:?}"))
    })
    .await
}

/// What all sandboxes and pinned volumes take from the agents. All replicas must agree on it.
pub async fn allocated(cluster: &Cluster) -> v1::Capacity {
    cluster.wait_identical().await.allocated.unwrap_or_default()
}

/// Terminates all sandboxes, and checks that no capacity, mount or loop device remains in use.
pub async fn finish(cluster: &Cluster) {
    cluster.terminate_all().await;
    eventually("all capacity is free", || async {
        let found = allocated(cluster).await;
        if found == v1::Capacity::default() { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    cluster.wait_no_volume_mounts().await;
    cluster.assert_nobody_diverged();
}
