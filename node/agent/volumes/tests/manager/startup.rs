//! The start of a manager, also while a program of the previous agent holds the lock.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;

use sandkeeper_volumes::MountError;
use test_wait::eventually;

use crate::fixture::{Fixture, VOLUME};

/// Restarts the manager of the agent "a" while the returned file holds its lock.
async fn restart_locked(fixture: &mut Fixture) -> File {
    fixture.volumes.shutdown().await;
    let lock = File::create(fixture.path("a/lock")).expect("the directory exists");
    lock.lock().expect("the manager has released the lock");
    fixture.switch_to("a").await;
    assert!(fixture.volumes.is_recovering());
    lock
}

#[tokio::test]
async fn the_directory_exists_before_the_first_volume() {
    let mut fixture = Fixture::simulated().await;
    fixture.switch_to("a").await;
    assert_eq!(fs::metadata(fixture.path("a")).unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn a_shutdown_ends_the_wait_for_the_lock() {
    let mut fixture = Fixture::simulated().await;
    fixture.switch_to("a").await;
    let _lock = restart_locked(&mut fixture).await;
    let (mounted, ()) = tokio::join!(fixture.volumes.mount(VOLUME, 1), fixture.volumes.shutdown());
    assert!(matches!(&mounted, Err(MountError::Machine(why)) if why.contains("is locked")), "{mounted:?}");
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn plans_releases_and_mounts_wait_for_the_lock() {
    let mut fixture = Fixture::real().await;
    let dir = fixture.mount().await;
    fs::write(dir.join("file"), "kept").unwrap();

    let lock = restart_locked(&mut fixture).await;
    fixture.volumes.recovered([(VOLUME.to_owned(), 1)]);
    fixture.send();
    assert!(fixture.transfer_error().await.contains("is locked"));
    assert!(fixture.volumes.waits_for(VOLUME).unwrap().contains("is locked"));
    let (mounted, ()) = tokio::join!(fixture.volumes.mount(VOLUME, 1), async { drop(lock) });
    assert_eq!(mounted.unwrap().path, dir);

    let lock = restart_locked(&mut fixture).await;
    fixture.volumes.recovered([(VOLUME.to_owned(), 1)]);
    fixture.detach();
    drop(lock);
    eventually("the recovery", async || !fixture.volumes.is_recovering()).await;
    let offer = fixture.record().await;
    assert!(offer.is_final);
    assert_eq!(fixture.read(&offer.checkpoint.unwrap(), "file").await, b"kept");
    fixture.finish().await;
}
