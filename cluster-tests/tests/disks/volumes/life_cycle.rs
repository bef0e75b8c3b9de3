//! A home keeps its files through stop, start, update, reset and drain.

use std::path::Path;
use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, VolumeStore};
use sandkeeper_client::v1;

use super::steps::{
    FILE, HOME, MIB, agent_of, allocated, assert_contains, create, drain, exec, finish, options, read,
    sandbox, start, volume, volumes, wait_restarted, wait_volume, write,
};

/// Rewrites `files` in the sandbox `dev`, runs a step, and asserts that the files have the same bytes afterwards.
async fn keeping<T>(cluster: &Cluster, files: &[&str], step: impl Future<Output = T>) -> T {
    let mut digests = Vec::new();
    for file in files {
        digests.push(write(cluster, "dev", file).await);
    }
    let result = step.await;
    for (file, digest) in files.iter().zip(digests) {
        assert_eq!(read(cluster, "dev", file).await, digest, "{file}");
    }
    result
}

/// Takes the running sandbox `dev` through a new user's first steps. It must be the only sandbox, and have a home.
pub async fn follow_first_steps(cluster: &Cluster, files: &[&str]) -> v1::Sandbox {
    let first = sandbox(cluster, "dev").await;
    let sizes: u64 = volumes(cluster).await.iter().map(|volume| volume.size_bytes).sum();
    assert_eq!(allocated(cluster).await.disk_bytes, sizes);
    let home = volume(cluster, "dev.home").await;
    assert_eq!((home.holder.as_str(), &home.agent_id, home.pinned), ("dev", &first.agent_id, true));

    let started = keeping(cluster, files, async {
        cluster.cli("stop dev --wait").await;
        assert_eq!(sandbox(cluster, "dev").await.phase(), v1::Phase::Stopped);
        let capacity = cluster.wait_identical().await;
        assert_eq!(capacity.allocated.unwrap_or_default(), v1::Capacity::default());
        assert_eq!(capacity.free, capacity.total);
        cluster.wait_no_volume_mounts().await;
        let home = volume(cluster, "dev.home").await;
        assert!(!home.pinned && home.last_checkpoint.is_some() && home.used_bytes >= 2 * MIB, "{home:?}");
        start(cluster, "dev").await
    })
    .await;
    assert_eq!((&started.sandbox_id, started.generation), (&first.sandbox_id, 2));

    let updated = keeping(cluster, files, async {
        cluster.cli("update dev --env COLOR=blue --env SIZE=large").await;
        wait_restarted(cluster, &started).await
    })
    .await;
    assert_eq!(exec(cluster, "dev", "echo $COLOR $SIZE").await, "blue large");

    let moved = keeping(cluster, files, drain(cluster, &updated, "")).await;
    // The first agent still has a copy, which is now out of date.
    keeping(cluster, files, drain(cluster, &moved, "--terminate")).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_process_keeps_its_home_through_stop_update_drain_and_reset() {
    let cluster = Cluster::start_with(options()).await;
    create(&cluster, "dev", &format!("{HOME} --cpu 1 --memory 256MiB")).await;
    let moved = Box::pin(follow_first_steps(&cluster, &[FILE])).await;
    assert!(!Path::new(FILE).exists(), "the home is visible on the host");
    assert_contains(&cluster.cli("volume get dev.home").await, &["dev", &moved.agent_id, "32"]);

    let reset = keeping(&cluster, &[FILE], async {
        cluster.cli("reset dev").await;
        wait_restarted(&cluster, &moved).await
    })
    .await;
    cluster.cli("update dev --unset-env COLOR").await;
    wait_restarted(&cluster, &reset).await;
    assert_eq!(exec(&cluster, "dev", "echo ${COLOR-unset} $SIZE").await, "unset large");

    finish(&cluster).await;
    assert_eq!(volumes(&cluster).await, [], "a home is deleted with its sandbox");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_changing_home_is_checkpointed_periodically_also_after_an_agent_restart() {
    let volumes = VolumeOptions { checkpoint_interval: Duration::from_secs(1), ..VolumeOptions::default() };
    let mut cluster =
        Cluster::start_with(ClusterOptions { agents: 1, volumes: Some(volumes), ..options() }).await;
    let created = create(&cluster, "dev", HOME).await;
    let has_data = |mib: u64| {
        move |home: &v1::Volume| {
            home.last_checkpoint.as_ref().is_some_and(|last| last.used_bytes >= mib * MIB)
        }
    };
    let empty = volume(&cluster, "dev.home").await.used_bytes / MIB;
    let digest = write(&cluster, "dev", FILE).await;
    let used = wait_volume(&cluster, "dev.home", "has a checkpoint", has_data(empty + 2)).await.used_bytes;

    cluster.stop_agent(0);
    cluster.start_agent(0);
    cluster.wait_ready().await;
    exec(&cluster, "dev", "head -c 8M /dev/zero > /home/agent/more").await;
    wait_volume(&cluster, "dev.home", "has a newer checkpoint", has_data(used / MIB + 6)).await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    assert_eq!(sandbox(&cluster, "dev").await.generation, created.generation);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn without_a_store_a_home_stays_on_its_agent_and_survives_a_reboot() {
    let volumes = VolumeOptions { store: VolumeStore::None, ..VolumeOptions::default() };
    let mut cluster = Cluster::start_with(ClusterOptions { volumes: Some(volumes), ..options() }).await;
    let created = create(&cluster, "dev", HOME).await;
    let digest = write(&cluster, "dev", FILE).await;
    for command in
        ["volume checkpoint dev.home", "volume snapshot create s --volume dev.home", "fork dev copy"]
    {
        cluster.try_cli(command).await.failed_saying(&["volume store"]);
    }
    let stopped = cluster.try_cli("stop dev --wait").await;
    assert_eq!(stopped.code, Some(0), "{stopped:#?}");
    assert_contains(&(stopped.stdout + &stopped.stderr), &["pinned", &created.agent_id]);
    let strict = cluster.try_cli("stop dev --wait --strict").await;
    assert!(strict.code == Some(1) && strict.stderr.contains("final checkpoints"), "{strict:#?}");
    assert_contains(&cluster.cli("volume get dev.home").await, &["has no checkpoints, stays on its agent"]);
    assert_eq!(allocated(&cluster).await, v1::Capacity { disk_bytes: 32 * MIB, ..v1::Capacity::default() });
    cluster.wait_no_volume_mounts().await;

    let agent = agent_of(&cluster, &created);
    cluster.power_off_agent(agent);
    cluster.start_agent(agent);
    cluster.wait_ready().await;
    cluster.cli(&format!("agents cordon {}", created.agent_id)).await;
    cluster.try_cli("start dev").await.failed_saying(&["pinned"]);
    cluster.cli(&format!("agents uncordon {}", created.agent_id)).await;
    assert_eq!(start(&cluster, "dev").await.agent_id, created.agent_id);
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
}
