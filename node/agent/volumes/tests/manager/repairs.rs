//! Volumes whose file system is damaged.

use std::fs;
use std::process::Command;

use test_wait::eventually;

use crate::fixture::{Fixture, SIZE, VOLUME, run};

/// Leaves the volume unmounted, with a file that no directory refers to.
async fn damaged() -> Fixture {
    let mut fixture = Fixture::real().await;
    fs::write(fixture.mount().await.join("file"), "displaced").expect("the file is written");
    let image = fixture.path(&format!("a/images/{}.img", fixture.inventory().copies[0].copy_id));
    fixture.volumes.release(VOLUME, 1);
    eventually("the unmount", async || !fixture.inventory().copies[0].mounted).await;
    for request in ["unlink /data/file", "ssv state 2"] {
        run(Command::new("debugfs").args(["-w", "-R", request]).arg(&image));
    }
    fixture
}

/// Mounts the volume, and returns the contents of the files that a repair has displaced.
async fn displaced(fixture: &mut Fixture) -> String {
    let dir = fixture.mount().await;
    run(Command::new("sh").args(["-c", "cat lost+found-*/*"]).current_dir(dir))
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_repair_is_reported_also_after_a_restart_and_its_files_are_reachable() {
    let mut fixture = damaged().await;
    fixture.detach();
    eventually("an offer", async || fixture.inventory().offers.pop()).await;
    fixture.switch_to("a").await;
    fixture.send();
    assert!(fixture.record().await.repaired);

    assert_eq!(displaced(&mut fixture).await, "displaced");
    fixture.detach();
    let next = fixture.record().await;
    assert!(!next.repaired);
    fixture.extract(&next.checkpoint.unwrap(), "file").await;
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_repair_before_a_resize_is_reported_with_the_next_checkpoint_only() {
    let mut fixture = damaged().await;
    fixture.volume().size_bytes = 2 * SIZE;
    assert_eq!(displaced(&mut fixture).await, "displaced");
    fixture.volume().checkpoint_request = 1;
    fixture.send();
    assert!(fixture.record().await.repaired);
    fixture.detach();
    assert!(!fixture.record().await.repaired);
    fixture.finish().await;
}
