//! The leader's tasks in the volume store.

use std::path::Path;
use std::process::Command;

use sandkeeper_store::StoreUrl;

use super::volume_agent::{VolumeAgent, with_store};
use super::volumes::{checkpoint, with_home};
use super::*;

/// Makes a checkpoint of web.home, and returns the name of its manifest.
async fn save(rig: &Rig, agent: &mut VolumeAgent) -> String {
    let mut volumes = rig.volumes();
    let (answer, data) =
        tokio::join!(volumes.checkpoint_volume(checkpoint("web.home")), agent.checkpoint("web.home"));
    let volume = answer.unwrap().into_inner().volume.unwrap();
    assert_eq!((&volume.last_checkpoint.unwrap().name, volume.checkpoint_pending), (&data.name, false));
    data.name
}

async fn until_exists(path: &Path, exists: bool) {
    let reached = async {
        while path.exists() != exists {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(LONG, reached).await.unwrap_or_else(|_| panic!("{} should exist: {exists}", path.display()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_keeps_the_head_and_open_uploads() {
    let store = tempfile::tempdir().unwrap();
    let (rig, mut agent) = with_store(store.path()).await;
    rig.sandboxes().create_sandbox(with_home("web")).await.unwrap();
    let old = save(&rig, &mut agent).await;
    let id = agent.until_assigned("web.home", |_| true).await.volume_id;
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

#[tokio::test(flavor = "multi_thread")]
async fn only_a_store_with_every_checkpoint_replaces_the_recorded_one() {
    let directory = tempfile::tempdir().unwrap();
    let [first, empty, copy] = ["first", "empty", "copy"].map(|name| directory.path().join(name));
    let url = |path: &Path| StoreUrl::directory(path).unwrap();
    let (mut rig, mut agent) = with_store(&first).await;
    rig.sandboxes().create_sandbox(with_home("web")).await.unwrap();
    save(&rig, &mut agent).await;
    assert!(Command::new("cp").arg("-r").args([&first, &copy]).status().unwrap().success());

    for store in [None, Some(url(&empty)), Some(url(&copy))] {
        rig = rig.restart(|config| config.volume_store = store).await;
        // The collector starts with the task that records the store, and waits before its first run.
        while rig.http("/metrics").await.1.contains("sandkeeper_volume_gc_runs_total 0") {
            sleep(Duration::from_millis(20)).await;
        }
    }
    let types = vec![v1::EventType::VolumeStoreConfigured.into()];
    let filter = Some(v1::EventFilter { types, ..Default::default() });
    let watch = v1::WatchEventsRequest { from_revision: 1, filter, ..Default::default() };
    let mut watch = rig.events().watch_events(watch).await.unwrap().into_inner();
    let mut recorded = Vec::new();
    let both = async {
        while recorded.len() < 2 {
            recorded
                .extend(watch.message().await.unwrap().unwrap().events.into_iter().map(|event| event.reason));
        }
    };
    timeout(LONG, both).await.unwrap();
    assert_eq!(recorded, [&first, &copy].map(|path| url(path).to_string()));
    rig.stop().await;
}
