//! Volumes that leave an agent, or arrive at one.

use std::fs;
use std::path::{Path, PathBuf};

use sandkeeper_proto::v1::{Checkpoint, CopyAction, CopyOrder, ReadyPool};
use sandkeeper_volumes::{Config, MountError, Volumes};
use test_wait::eventually;

use crate::fixture::{Fixture, VOLUME, noise};

/// Makes the store unreachable, or reachable again.
fn toggle_store(fixture: &Fixture) {
    let (store, away) = (fixture.path("store"), fixture.path("away"));
    let (from, to) = if store.exists() { (store, away) } else { (away, store) };
    fs::rename(from, to).expect("the store can be renamed");
}

fn a_pack(dir: &Path) -> Option<PathBuf> {
    let mut paths = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    paths.find_map(|path| if path.extension() == Some("pack".as_ref()) { Some(path) } else { a_pack(&path) })
}

#[tokio::test]
async fn a_simulated_agent_checkpoints_and_releases_a_volume_across_a_restart() {
    let mut fixture = Fixture::simulated().await;
    fixture.mount().await;
    let first = fixture.checkpoint().await.unwrap();
    assert_eq!(fixture.checkpoint().await, None);
    let last = fixture.stop().await;
    assert_ne!(first.name, last.name);
    assert_eq!(fixture.inventory().copies[0].matches, last.name);

    fixture.mount().await;
    fixture.volumes = Volumes::simulated(Config::new(""));
    assert_eq!(fixture.stop().await, last);
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn data_moves_between_real_and_simulated_agents() {
    let mut fixture = Fixture::simulated().await;
    fixture.mount().await;
    fixture.stop().await;

    fixture.switch_to("a").await;
    let content = noise(2 << 20);
    fs::write(fixture.mount().await.join("file"), &content).unwrap();
    fixture.stop().await;

    fixture.volumes.shutdown().await;
    fixture.volumes = Volumes::simulated(Config::new(""));
    fixture.mount().await;
    fixture.stop().await;

    fixture.switch_to("b").await;
    let dir = fixture.mount().await;
    assert!(fs::read(dir.join("file")).unwrap() == content);
    assert_eq!(fixture.checkpoint().await, None, "a mount alone is no change");
    fs::write(dir.join("more"), "from b").unwrap();
    fixture.stop().await;

    fixture.switch_to("a").await;
    let dir = fixture.mount().await;
    assert!(fs::read(dir.join("file")).unwrap() == content);
    assert_eq!(fs::read(dir.join("more")).unwrap(), b"from b");
    fixture.stop().await;
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn transfers_resume_after_an_outage_and_local_data_needs_no_store() {
    let mut fixture = Fixture::real().await;
    fs::write(fixture.mount().await.join("file"), "kept").unwrap();
    toggle_store(&fixture);
    fixture.detach();
    assert!(fixture.transfer_error().await.contains("unavailable"));
    fixture.switch_to("a").await;
    fixture.send();
    fixture.transfer_error().await;
    toggle_store(&fixture);
    fixture.stop().await;

    fixture.switch_to("a").await;
    toggle_store(&fixture);
    assert_eq!(fs::read(fixture.mount().await.join("file")).unwrap(), b"kept");
    toggle_store(&fixture);
    let head = fixture.stop().await;

    fixture.switch_to("b").await;
    toggle_store(&fixture);
    fixture.plan.pools.push(ReadyPool { snapshot_id: "s".to_owned(), checkpoint: Some(head), clones: 2 });
    fixture.send();
    fixture.transfer_error().await;
    toggle_store(&fixture);
    let status = fixture.volumes.status();
    eventually("the clones", async || status.borrow().activities[1].prepared_clones == 2).await;
    toggle_store(&fixture);
    assert_eq!(fs::read(fixture.mount().await.join("file")).unwrap(), b"kept");
    fixture.detach();
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn an_image_of_an_older_release_serves_a_fork_but_no_volume_that_claims_its_digest() {
    const OTHER: &str = "44444444-4444-4444-8444-444444444444";
    let mut fixture = Fixture::real().await;
    fs::write(fixture.mount().await.join("file"), "private").unwrap();
    let head = fixture.stop().await;
    let image = |suffix: &str| fixture.path(&format!("a/images/{}{suffix}.checkpoint", head.digest));
    fs::rename(image(&format!("-{VOLUME}-1")), image("")).unwrap();

    fixture.switch_to("a").await;
    OTHER.clone_into(&mut fixture.volume().volume_id);
    fixture.volume().head = Some(Checkpoint { name: head.name.replace(VOLUME, OTHER), ..head.clone() });
    fixture.send();
    let error = fixture.volumes.mount(OTHER, 2).await.unwrap_err();
    assert!(matches!(&error, MountError::Volume(text) if text.contains("is missing")), "{error:?}");

    fs::remove_file(fixture.path("store").join(&head.name)).unwrap();
    fixture.volume().head = Some(head);
    fixture.send();
    let mounted = fixture.volumes.mount(OTHER, 2).await.unwrap();
    assert_eq!(fs::read(mounted.path.join("file")).unwrap(), b"private");
    fixture.volumes.release(OTHER, 2);
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_damaged_object_is_named_and_not_mounted() {
    let mut fixture = Fixture::real().await;
    fixture.mount().await;
    fixture.stop().await;
    let pack = a_pack(&fixture.path("store")).unwrap();
    fs::write(&pack, vec![0; fs::read(&pack).unwrap().len()]).unwrap();

    fixture.switch_to("b").await;
    fixture.send();
    let error = fixture.volumes.mount(VOLUME, 2).await.unwrap_err();
    let name = pack.file_name().unwrap().to_str().unwrap();
    assert!(matches!(&error, MountError::Volume(text) if text.contains(name)), "{error:?}");
    assert_eq!(fixture.inventory().copies, []);
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn the_copy_of_a_broken_pin_is_salvaged_and_then_removed() {
    let mut fixture = Fixture::real().await;
    fs::write(fixture.mount().await.join("file"), "only here").unwrap();
    let copy_id = eventually("the copy", async || fixture.inventory().copies.pop()).await.copy_id;
    fixture.plan.assignments.clear();
    fixture.plan.orders.push(CopyOrder {
        dependents: Vec::new(),
        copy_id: copy_id.clone(),
        pin: 1,
        action: CopyAction::Salvage.into(),
    });
    fixture.send();
    fixture.volumes.release(VOLUME, 1);
    let salvaged = eventually("the salvage", async || fixture.inventory().copies.pop()?.salvaged).await;
    assert!(salvaged.name.contains(&copy_id), "{salvaged:?}");
    assert_eq!(fixture.read(&salvaged, "file").await, b"only here");

    fixture.plan.orders[0].set_action(CopyAction::Remove);
    fixture.send();
    eventually("the removal", async || fixture.inventory().copies.is_empty()).await;
    eventually("the idle agent to unmount everything", async || fixture.leftovers().is_empty()).await;
}
