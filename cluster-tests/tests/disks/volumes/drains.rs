//! Drains while the volume store is unavailable.

use std::os::unix::fs::symlink;

use cluster_tests::store_objects::begin_outage;
use cluster_tests::{Cluster, ClusterOptions, eventually};
use sandkeeper_client::v1;

use super::steps::{
    FILE, HOME, assert_contains, create, finish, flags, options, read, request_checkpoint, sandbox,
    wait_restarted, wait_volume, write,
};

/// Drains the agent of a sandbox, and checks that the sandbox keeps running because of what `reporter` reports.
async fn assert_drain_waits(cluster: &Cluster, before: &v1::Sandbox, reporter: &str) {
    let why = format!("{reporter} reports that volume store");
    cluster.cli(&format!("agents drain {} --no-wait", before.agent_id)).await;
    eventually("the drain waits for the store", || async {
        let now = sandbox(cluster, &before.name).await;
        assert_eq!((now.phase(), now.generation), (v1::Phase::Running, before.generation));
        let explained = cluster.cli(&format!("explain {}", before.name)).await;
        if explained.contains(&why) { Ok(()) } else { Err(explained) }
    })
    .await;
    let waited = cluster.try_cli(&format!("agents drain {} --deadline 1s", before.agent_id)).await;
    assert_eq!(waited.code, Some(1), "{waited:#?}");
    assert_contains(&waited.stderr, &["(RUNNING, waiting for the volume store)", &why, "is unavailable"]);
    assert_eq!(sandbox(cluster, &before.name).await.generation, before.generation);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_drain_waits_while_the_leader_or_the_agent_cannot_reach_the_store() {
    let mut cluster = Cluster::prepare(options()).await;
    let share = cluster.folder().join("share");
    cluster.agents[1].flags.push(format!("--volume-store={}", share.display()));
    symlink(cluster.store_dir(), &share).unwrap();
    cluster.start_all().await;
    let first = create(&cluster, "dev", HOME).await;
    assert_eq!(first.agent_id, "a0");
    let digest = write(&cluster, "dev", FILE).await;
    cluster.cli("volume checkpoint dev.home").await;

    // Nothing is being uploaded, so no agent notices this outage.
    let end_outage = begin_outage(&cluster);
    assert_drain_waits(&cluster, &first, "the leader").await;
    end_outage();
    let second = wait_restarted(&cluster, &first).await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    cluster.cli("agents uncordon a0").await;

    // Only the agent loses the store.
    std::fs::remove_file(&share).unwrap();
    let digest = write(&cluster, "dev", FILE).await;
    request_checkpoint(&cluster, "dev.home").await;
    let failing = |home: &v1::Volume| home.transfer.as_ref().is_some_and(|upload| !upload.error.is_empty());
    wait_volume(&cluster, "dev.home", "reports the failed upload", failing).await;
    assert_drain_waits(&cluster, &second, "agent a1").await;
    symlink(cluster.store_dir(), &share).unwrap();
    assert_eq!(wait_restarted(&cluster, &second).await.agent_id, "a0");
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_moves_no_volume_to_an_agent_that_cannot_reach_the_store() {
    let mut cluster =
        Cluster::prepare(ClusterOptions { agent_flags: flags("--runtime simulated"), ..options() }).await;
    let share = cluster.folder().join("share");
    cluster.agents[1].flags.push(format!("--volume-store={}", share.display()));
    cluster.start_all().await;
    let before = create(&cluster, "dev", HOME).await;
    assert_eq!(before.agent_id, "a0");
    cluster.cli("agents drain a0 --no-wait").await;
    for (command, part) in [
        ("agents list", "READY,NO-STORE"),
        ("agents get a1", "check that it is mounted"),
        ("explain dev", "cannot move now: no agent with capacity can use the volume store"),
    ] {
        eventually(command, || async {
            let printed = cluster.cli(command).await;
            if printed.contains(part) { Ok(()) } else { Err(printed) }
        })
        .await;
    }

    symlink(cluster.store_dir(), &share).unwrap();
    assert_eq!(wait_restarted(&cluster, &before).await.agent_id, "a1");
    assert!(!cluster.cli("agents list").await.contains("NO-STORE"));
    finish(&cluster).await;
}
