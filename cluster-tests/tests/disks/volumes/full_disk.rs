//! An agent whose disk fills up under a running sandbox.

use cluster_tests::Cluster;
use sandkeeper_client::v1;
use test_disks::{FileSystem, LoopDisk};

use super::steps::{
    FILE, HOME, MIB, assert_contains, checkpoint, create, drain, finish, options, read, sandbox, start, write,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_sandbox_whose_home_has_become_read_only_fails_and_starts_again() {
    let disk = LoopDisk::new(FileSystem::Xfs, 400 * MIB);
    let mut cluster = Cluster::prepare(options()).await;
    // Only the volumes are on the small disk, so that the agent can still write its own files.
    std::fs::create_dir_all(&cluster.agents[0].data_dir).unwrap();
    std::os::unix::fs::symlink(disk.path(), cluster.agents[0].data_dir.join("volumes")).unwrap();
    cluster.start_node(0);
    cluster.start_agent(0);
    cluster.wait_ready().await;
    let created = create(&cluster, "dev", HOME).await;
    let saved = write(&cluster, "dev", FILE).await;
    checkpoint(&cluster, "dev.home").await;

    disk.fill(0);
    let script = "cd; for i in 1 2 3 4 5 6 7 8; do head -c 2000000 /dev/urandom > $i; sync -f .; done";
    cluster.try_cli(&format!("exec dev -- {script}")).await;
    cluster.wait_phase(&created.sandbox_id, v1::Phase::Failed).await;
    assert_contains(&sandbox(&cluster, "dev").await.reason, &["dev.home", "full"]);

    disk.empty();
    let restarted = start(&cluster, "dev").await;
    let later = write(&cluster, "dev", "/home/agent/later").await;
    cluster.start_agent(1);
    cluster.wait_ready().await;
    drain(&cluster, &restarted, "").await;
    assert_eq!(read(&cluster, "dev", FILE).await, saved);
    assert_eq!(read(&cluster, "dev", "/home/agent/later").await, later);
    finish(&cluster).await;
    cluster.stop_agent(0);
}
