//! The leader's tasks in the volume store.

use std::path::Path;
use std::process::Command;

use sandkeeper_store::{Store, StoreUrl};
use test_wait::eventually;
use uuid::Uuid;

use super::volume_agent::{VolumeAgent, with_store};
use super::volumes::{checkpoint, stop, volume_ref, with_home};
use super::*;

/// Makes a checkpoint of web.home, and returns the name of its manifest.
async fn save(rig: &Rig, agent: &mut VolumeAgent) -> String {
    let mut volumes = rig.volumes();
    let (response, data) =
        tokio::join!(volumes.checkpoint_volume(checkpoint("web.home")), agent.checkpoint("web.home"));
    let volume = response.unwrap().into_inner().volume.unwrap();
    assert_eq!((&volume.last_checkpoint.unwrap().name, volume.checkpoint_pending), (&data.name, false));
    data.name
}

async fn until_exists(path: &Path, exists: bool) {
    eventually(&format!("{} exists: {exists}", path.display()), async || path.exists() == exists).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_keeps_the_head_and_open_uploads() {
    let store = tempfile::tempdir().unwrap();
    let (rig, mut agent) = with_store(store.path()).await;
    rig.sandboxes().create_sandbox(with_home("web")).await.unwrap();
    // The start changes the assignment, which `save` would mistake for the response to its offer.
    let id = agent.until_assigned("web.home", |one| one.copy_expected).await.volume_id;
    let old = save(&rig, &mut agent).await;
    let open = agent.upload(&id, 3).await.name;
    let head = save(&rig, &mut agent).await;
    until_exists(&store.path().join(old), false).await;
    rig.until_metric("sandkeeper_volume_gc_deleted_objects_total 2").await;
    assert!(store.path().join(head).exists() && store.path().join(open).exists());

    let mut unanswered = Request::new(checkpoint("web.home"));
    unanswered.set_timeout(Duration::from_secs(1));
    refused(rig.volumes().checkpoint_volume(unanswered).await, Code::DeadlineExceeded, "CHECKPOINT_PENDING");
    rig.stop().await;
}

fn url(path: &Path) -> StoreUrl {
    StoreUrl::directory(path).unwrap()
}

/// Waits until the store in `directory` has the marker for the recorded store `recorded`.
async fn until_marked(directory: &Path, cluster: Uuid, recorded: &Path) {
    let store = Store::open_existing(&url(directory)).await.unwrap();
    let recorded = url(recorded).to_string();
    eventually("the leader marks the store", async || store.require_marker(cluster, &recorded).await.is_ok())
        .await;
}

/// Waits until the cluster has recorded a second URL, and returns all of them.
async fn recorded(rig: &Rig) -> Vec<String> {
    let types = vec![v1::EventType::VolumeStoreConfigured.into()];
    let filter = Some(v1::EventFilter { types, ..Default::default() });
    let watch = v1::WatchEventsRequest { from_revision: 1, filter, ..Default::default() };
    let mut watch = rig.events().watch_events(watch).await.unwrap().into_inner();
    let mut recorded = Vec::new();
    while recorded.len() < 2 {
        let events = timeout(LONG, watch.message()).await.unwrap().unwrap().unwrap().events;
        recorded.extend(events.into_iter().map(|event| event.reason));
    }
    recorded
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_store_with_every_checkpoint_replaces_the_recorded_one() {
    let directory = tempfile::tempdir().unwrap();
    let [first, empty, partial, copy] =
        ["first", "empty", "partial", "copy"].map(|name| directory.path().join(name));
    let (mut rig, mut agent) = with_store(&first).await;
    until_marked(&first, agent.cluster, &first).await;
    rig.sandboxes().create_sandbox(with_home("web")).await.unwrap();
    agent.until_assigned("web.home", |one| one.copy_expected).await;
    stop(&rig, "web").await;
    agent.checkpoint("web.home").await;
    for to in [&partial, &copy] {
        assert!(Command::new("cp").arg("-r").args([&first, to]).status().unwrap().success());
    }
    assert!(
        Command::new("find").arg(&partial).args(["-name", "*.pack", "-delete"]).status().unwrap().success()
    );

    for store in [None, Some(url(&empty)), Some(url(&partial)), Some(url(&copy))] {
        rig = rig.restart(|config| config.volume_store = store).await;
        // The collector starts with the task that records the store, and waits before its first run.
        eventually("the collector runs", async || {
            !rig.http("/metrics").await.1.contains("sandkeeper_volume_gc_runs_total 0")
        })
        .await;
    }
    until_marked(&copy, agent.cluster, &copy).await;
    assert_eq!(recorded(&rig).await, [&first, &copy].map(|path| url(path).to_string()));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_store_stands_in_until_no_upload_is_open() {
    let directory = tempfile::tempdir().unwrap();
    let [first, moved] = ["first", "moved"].map(|name| directory.path().join(name));
    let (rig, mut agent) = with_store(&first).await;
    until_marked(&first, agent.cluster, &first).await;
    rig.sandboxes().create_sandbox(with_home("web")).await.unwrap();
    agent.until_assigned("web.home", |one| one.copy_expected).await;
    save(&rig, &mut agent).await;
    stop(&rig, "web").await;

    let move_store = |config: &mut sandkeeper_control_settings::Config| {
        std::fs::rename(&first, &moved).unwrap();
        // A restored cluster has no marker either.
        std::fs::remove_dir_all(moved.join(format!("clusters/{}/markers", agent.cluster))).unwrap();
        config.volume_store = Some(url(&moved));
    };
    let rig = rig.restart(move_store).await;
    // This marker is written only while the first URL is still the recorded one.
    until_marked(&moved, agent.cluster, &first).await;

    let unpin = v1::UnpinVolumeRequest { r#ref: Some(volume_ref("web.home")), ..Default::default() };
    rig.volumes().unpin_volume(unpin).await.unwrap();
    until_marked(&moved, agent.cluster, &moved).await;
    assert_eq!(recorded(&rig).await, [&first, &moved].map(|path| url(path).to_string()));
    rig.stop().await;
}
