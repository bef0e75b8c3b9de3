//! A store that is down, and damaged objects.

use std::fs;

use cluster_tests::Cluster;
use cluster_tests::store_objects::{begin_outage, corrupt, largest_pack};
use sandkeeper_client::v1;

use super::steps::{
    FILE, HOME, MIB, agent_of, allocated, assert_contains, create, finish, options, read, read_snapshot,
    sandbox, start, volume, wait_salvaged, wait_volume, write,
};

/// Stops and starts the running sandbox `dev` while the store is down, and then moves it once the store is back.
pub async fn survive_outage(cluster: &Cluster, end_outage: impl FnOnce()) {
    let before = sandbox(cluster, "dev").await;
    let first = write(cluster, "dev", FILE).await;
    let stopped = cluster.try_cli("stop dev --wait").await;
    assert_eq!(stopped.code, Some(0), "{stopped:#?}");
    assert_contains(&(stopped.stdout + &stopped.stderr), &["dev.home", "pinned", &before.agent_id]);
    assert_eq!(sandbox(cluster, "dev").await.phase(), v1::Phase::Stopped);
    let failing = |home: &v1::Volume| home.transfer.as_ref().is_some_and(|upload| !upload.error.is_empty());
    assert!(wait_volume(cluster, "dev.home", "reports the failed upload", failing).await.pinned);
    assert_eq!(allocated(cluster).await, v1::Capacity { disk_bytes: 32 * MIB, ..v1::Capacity::default() });

    assert_eq!(start(cluster, "dev").await.agent_id, before.agent_id);
    assert_eq!(read(cluster, "dev", FILE).await, first);
    let second = write(cluster, "dev", FILE).await;
    cluster.cli("stop dev").await;
    cluster.wait_phase(&before.sandbox_id, v1::Phase::Stopped).await;

    end_outage();
    wait_volume(cluster, "dev.home", "is unpinned", |home| !home.pinned).await;
    cluster.cli(&format!("agents cordon {}", before.agent_id)).await;
    assert_ne!(start(cluster, "dev").await.agent_id, before.agent_id);
    assert_eq!(read(cluster, "dev", FILE).await, second);
    cluster.cli(&format!("agents uncordon {}", before.agent_id)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn with_the_store_down_stop_succeeds_and_the_upload_resumes() {
    let cluster = Cluster::start_with(options()).await;
    create(&cluster, "dev", HOME).await;
    cluster.cli("volume checkpoint dev.home").await;
    survive_outage(&cluster, begin_outage(&cluster)).await;
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_damaged_or_missing_object_is_reported_by_name_and_never_mounted() {
    let mut cluster = Cluster::start_with(options()).await;
    let created = create(&cluster, "dev", HOME).await;
    let other = 1 - agent_of(&cluster, &created);
    let digest = write(&cluster, "dev", FILE).await;
    cluster.cli("stop dev --wait").await;
    cluster.cli(&format!("agents cordon {}", created.agent_id)).await;
    // Its copy would repair the checkpoint.
    cluster.destroy_agent(1 - other);
    let home = volume(&cluster, "dev.home").await;
    let pack = &largest_pack(&cluster, &home.volume_id).await;
    let manifest = &cluster.store_dir().join(&home.last_checkpoint.as_ref().unwrap().name);

    for (object, remove) in [(manifest, false), (pack, false), (pack, true)] {
        let intact = fs::read(object).unwrap();
        if remove {
            fs::remove_file(object).unwrap();
        } else {
            corrupt(object);
        }
        let name = object.strip_prefix(cluster.store_dir()).unwrap().to_str().unwrap();
        cluster.try_cli("start dev --wait").await.failed_saying(&[name]);
        assert_contains(&cluster.cli("explain dev").await, &[name]);
        assert!(cluster.volume_mounts(other).is_empty(), "{:?}", cluster.volume_mounts(other));
        assert_eq!(volume(&cluster, "dev.home").await.last_checkpoint, home.last_checkpoint);
        wait_volume(&cluster, "dev.home", "is damaged", |home| !home.damage.is_empty()).await;
        cluster.try_cli("volume verify dev.home").await.failed_saying(&["--repair"]);
        fs::write(object, intact).unwrap();
        assert_contains(&cluster.cli("volume verify dev.home --repair").await, &["REPAIRED"]);
    }
    start(&cluster, "dev").await;
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn an_unpinned_volume_continues_from_its_checkpoint_and_the_rest_is_salvaged() {
    let cluster = Cluster::start_with(options()).await;
    let created = create(&cluster, "dev", HOME).await;
    let saved = write(&cluster, "dev", FILE).await;
    cluster.cli("volume checkpoint dev.home").await;
    let unsaved = write(&cluster, "dev", FILE).await;
    let end_outage = begin_outage(&cluster);
    cluster.cli("stop dev --wait").await;
    cluster.try_cli("volume unpin dev.home").await.failed_saying(&["--force"]);
    cluster.cli("volume unpin dev.home --force").await;
    end_outage();

    // The agent that still has the newer copy must not continue with it.
    cluster.cli(&format!("agents cordon a{}", 1 - agent_of(&cluster, &created))).await;
    start(&cluster, "dev").await;
    assert_eq!(read(&cluster, "dev", FILE).await, saved);
    let salvaged = wait_salvaged(&cluster, "dev.home").await;
    assert_eq!(read_snapshot(&cluster, &salvaged.name).await, unsaved);
    finish(&cluster).await;
}
