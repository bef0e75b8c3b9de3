//! Behaviour specific to a directory store.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::pin::pin;
use std::time::Duration;

use sandkeeper_store::{Error, Progress, Roots, Store, StoreUrl};

use crate::fixture::{Fixture, MIB, roots, run_until};

#[tokio::test]
async fn only_open_creates_a_store() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("parent/store");
    let url = StoreUrl::directory(&root).unwrap();
    let existing = Store::open_existing(&url).await.unwrap();
    assert!(matches!(existing.check().await, Err(Error::Unavailable { .. })));
    assert!(!root.exists());

    Store::open(&url).await.unwrap();
    assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o077, 0);
    existing.check().await.unwrap();
}

#[tokio::test]
async fn an_unmounted_directory_is_unavailable_not_empty() {
    let mut f = Fixture::directory().await;
    let first = f.change(0..10, None).await;
    let (root, away) = (f.store.url().as_directory().unwrap().to_owned(), f.directory.path().join("away"));
    fs::rename(&root, &away).unwrap();
    fs::create_dir(&root).unwrap();

    let (full, incremental) = (f.next_upload(None), f.next_upload(Some(&first)));
    for error in [
        f.run(full).await.unwrap_err(),
        f.run(incremental).await.unwrap_err(),
        f.restore(&first).await.unwrap_err(),
        f.store.contains(&first.reference).await.unwrap_err(),
        f.collect(0, roots(&[])).await.unwrap_err(),
    ] {
        assert!(
            matches!(error, Error::Unavailable { .. }) && error.to_string().contains("mounted"),
            "{error}"
        );
    }
    assert_eq!(fs::read_dir(&root).unwrap().count(), 0);

    fs::rename(&away, &root).unwrap();
    f.assert_matches_image(&first).await;
}

#[tokio::test]
async fn an_upload_that_moves_to_another_store_starts_again() {
    let (mut f, other) = (Fixture::directory().await, Fixture::directory().await);
    f.write(0..24 * MIB);
    let (mut upload, progress) = (f.next_upload(None), Progress::default());
    assert!(
        run_until(pin!(other.store.upload(&mut upload, &progress)), || progress.done() > 0).await.is_none()
    );
    let checkpoint = f.run(upload).await.unwrap().unwrap();
    f.assert_matches_image(&checkpoint).await;
}

#[tokio::test]
async fn collection_removes_the_temporary_files_of_killed_uploads() {
    let f = Fixture::directory().await;
    let root = f.store.url().as_directory().unwrap();
    let owner = root.join(format!("clusters/{}/volumes/{}", f.target.cluster, f.target.owner));
    let [closed, open] = [1, 2].map(|sequence| owner.join(format!("{sequence}-00000000000000ff")));
    for upload in [&closed, &open] {
        fs::create_dir_all(upload).unwrap();
        fs::write(upload.join("00000000000000aa.pack#1"), "partial").unwrap();
    }
    f.collect(0, Roots { open_uploads: [(f.target.owner, 2)].into(), ..Roots::default() }).await.unwrap();
    assert!(!closed.exists());
    assert_eq!(fs::read_dir(open).unwrap().count(), 1);
}

#[tokio::test]
async fn collection_removes_the_temporary_files_of_expired_garbage_lists() {
    let f = Fixture::directory().await;
    let lists = f.store.url().as_directory().unwrap().join(format!("clusters/{}/garbage", f.target.cluster));
    fs::create_dir_all(&lists).unwrap();
    let files = [1, u64::MAX].map(|date| lists.join(format!("{date}-00000000000000ff#1")));
    for file in &files {
        fs::write(file, "partial").unwrap();
    }
    f.collect(8, Roots::default()).await.unwrap();
    assert_eq!(files.map(|file| file.exists()), [false, true]);
}

#[tokio::test]
async fn a_download_outlasts_a_short_outage() {
    let mut f = Fixture::directory().await;
    let checkpoint = f.change(0..MIB, None).await;
    let pack = f.store.url().as_directory().unwrap().join(f.only(".pack").await);
    let away = f.directory.path().join("away");
    fs::rename(&pack, &away).unwrap();
    // A link to itself makes every read fail, but not as a missing file.
    symlink(&pack, &pack).unwrap();

    let mut download = pin!(f.restore(&checkpoint));
    let early = tokio::time::timeout(Duration::from_millis(500), download.as_mut()).await;
    assert!(early.is_err(), "{early:?}");
    fs::rename(&away, &pack).unwrap();
    assert_eq!(download.await.unwrap(), f.content());
}
