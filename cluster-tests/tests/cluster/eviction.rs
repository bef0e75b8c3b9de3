//! Whom an agent evicts when its disk is full, and what it deletes first. The disk's threshold is about 48 MiB.

use std::process::Command;

use test_disks::{FileSystem, LoopDisk};

use crate::pressure::{MIB, create, shows, start};

const GROW: &str = "for name in $(seq 900); do fallocate -l 1M /$name; sleep 0.2; done";

#[tokio::test]
#[ignore = "needs root, loop devices, crun and busybox"]
async fn a_growing_sandbox_is_evicted_instead_of_a_larger_idle_one() {
    let disk = LoopDisk::new(FileSystem::Ext4, 1_000 * MIB);
    let cluster = start(Some(&disk), &["--runtime=oci"]).await;
    for (name, size) in [("idle", "300M"), ("hog", "30M")] {
        create(&cluster, &format!("{name} --grace 0s")).await;
        cluster.cli(&format!("exec {name} -- fallocate -l {size} /kept")).await;
    }
    disk.fill(55 * MIB);
    cluster.cli(&format!("exec hog --detach -- {GROW}")).await;
    shows(&cluster, "get hog", &["FAILED", "evicted: "]).await;
    shows(&cluster, "agents list", &["READY "]).await;
    cluster.cli("exec idle -- test -f /kept").await;
    cluster.cli("terminate idle hog --wait").await;
}

#[tokio::test]
#[ignore = "needs root, loop devices, crun and busybox"]
async fn old_activity_is_deleted_before_a_sandbox() {
    let disk = LoopDisk::new(FileSystem::Ext4, 1_000 * MIB);
    let cluster = start(Some(&disk), &["--runtime=oci"]).await;
    create(&cluster, "idle --grace 0s").await;
    cluster.cli("exec idle -- fallocate -l 100M /kept").await;
    let old = cluster.agents[0].data_dir.join("activity/gone.log");
    assert!(Command::new("fallocate").args(["-l", "100M"]).arg(&old).status().unwrap().success());
    disk.fill(30 * MIB);
    cluster_tests::eventually("the old activity is deleted", || async {
        if old.exists() { Err("it exists".to_owned()) } else { Ok(()) }
    })
    .await;
    shows(&cluster, "agents list", &["READY "]).await;
    cluster.cli("exec idle -- test -f /kept").await;
    cluster.cli("terminate idle --wait").await;
}
