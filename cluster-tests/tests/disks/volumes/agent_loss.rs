//! Agents that are lost, return, or are removed.

use std::time::{Duration, UNIX_EPOCH};

use cluster_tests::store_objects::begin_outage;
use cluster_tests::{Cluster, ClusterOptions, eventually};
use sandkeeper_client::v1;

use super::steps::{
    FILE, HOME, agent_of, assert_contains, checkpoint, create, exec, finish, flags, options, read,
    read_snapshot, sandbox, snapshots, start, volume, wait_restarted, wait_salvaged, write,
};

const AUTO_RECREATE: &str = "--failure-policy auto-recreate --recovery-timeout 5s";

async fn start_cluster() -> Cluster {
    Cluster::start_with(ClusterOptions { server_flags: flags("--lost-after 3s"), ..options() }).await
}

/// The time of a checkpoint's data in RFC 3339, up to the seconds.
fn time_of(checkpoint: &v1::Checkpoint) -> String {
    let time = UNIX_EPOCH + Duration::from_nanos(checkpoint.time.cast_unsigned());
    humantime::format_rfc3339_seconds(time).to_string().replace('Z', "")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn after_the_loss_of_its_machine_a_sandbox_returns_with_its_last_checkpoint() {
    let mut cluster = start_cluster().await;
    let created = create(&cluster, "dev", &format!("{HOME} {AUTO_RECREATE}")).await;
    let saved = write(&cluster, "dev", FILE).await;
    let last = checkpoint(&cluster, "dev.home").await;
    write(&cluster, "dev", FILE).await;

    let lost = agent_of(&cluster, &created);
    cluster.destroy_agent(lost);
    let recovered = wait_restarted(&cluster, &created).await;
    assert_ne!(recovered.agent_id, created.agent_id);
    assert_eq!(read(&cluster, "dev", FILE).await, saved);
    let history = cluster.cli("history dev").await;
    let loss = history.lines().find(|line| line.contains("dev.home") && line.contains(&time_of(&last)));
    assert!(loss.is_some(), "no event says that the data is from {}:\n{history}", time_of(&last));

    cluster.start_agent(lost);
    cluster.wait_ready().await;
    finish(&cluster).await;
    assert_eq!(snapshots(&cluster).await, []);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_returning_agent_changes_nothing_and_its_newer_copy_becomes_a_snapshot() {
    let mut cluster = start_cluster().await;
    let created = create(&cluster, "dev", &format!("{HOME} {AUTO_RECREATE}")).await;
    let saved = write(&cluster, "dev", FILE).await;
    checkpoint(&cluster, "dev.home").await;
    let newer = write(&cluster, "dev", FILE).await;

    let lost = agent_of(&cluster, &created);
    cluster.kill_agent(lost);
    let recovered = wait_restarted(&cluster, &created).await;
    assert_eq!(read(&cluster, "dev", FILE).await, saved);
    let current = write(&cluster, "dev", FILE).await;
    let head = checkpoint(&cluster, "dev.home").await;

    cluster.start_agent(lost);
    let salvaged = wait_salvaged(&cluster, "dev.home").await;
    assert_eq!(salvaged.salvaged_from, created.agent_id);
    assert_contains(&cluster.cli("volume snapshot list").await, &[&salvaged.name]);
    let home = volume(&cluster, "dev.home").await;
    assert_eq!((home.last_checkpoint, &home.agent_id), (Some(head), &recovered.agent_id));
    assert_eq!(sandbox(&cluster, "dev").await.generation, recovered.generation);
    assert_eq!(read(&cluster, "dev", FILE).await, current);

    cluster.cli(&format!("agents cordon {}", created.agent_id)).await;
    assert_eq!(read_snapshot(&cluster, &salvaged.name).await, newer);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn an_agent_with_a_pinned_volume_is_neither_drained_nor_removed_without_discarding_it() {
    let mut cluster = start_cluster().await;
    let created = create(&cluster, "dev", HOME).await;
    let name = &created.agent_id;
    let saved = write(&cluster, "dev", FILE).await;
    checkpoint(&cluster, "dev.home").await;
    exec(&cluster, "dev", "echo unsaved > /home/agent/file").await;
    let end_outage = begin_outage(&cluster);
    cluster.cli("stop dev").await;
    cluster.wait_phase(&created.sandbox_id, v1::Phase::Stopped).await;

    cluster.try_cli(&format!("agents drain {name} --deadline 2s")).await.failed_saying(&["pinned"]);
    assert!(!cluster.cli("agents list").await.contains("DRAINED"));
    cluster.destroy_agent(agent_of(&cluster, &created));
    end_outage();
    eventually("the agent is lost", || async {
        let agents = cluster.cli("agents list").await;
        if agents.contains("LOST") { Ok(()) } else { Err(agents) }
    })
    .await;
    cluster.try_cli("start dev").await.failed_saying(&["pinned", name]);
    for flags in ["", "--fenced"] {
        cluster.try_cli(&format!("agents remove {name} {flags}")).await.failed_saying(&["--discard-volumes"]);
    }
    assert!(volume(&cluster, "dev.home").await.pinned);

    cluster.cli(&format!("agents remove {name} --discard-volumes")).await;
    start(&cluster, "dev").await;
    assert_eq!(read(&cluster, "dev", FILE).await, saved);
    finish(&cluster).await;
}
