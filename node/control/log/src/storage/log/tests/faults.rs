//! The disk fails, or the machine crashes in the middle of something.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::Mutex;
use test_wait::eventually;

use super::super::sled_directory::SledDirectory;
use super::*;
use crate::storage::describe;

#[tokio::test]
async fn appends_that_wait_share_an_fsync_and_are_readable_at_once() {
    let dir = tempfile::tempdir().unwrap();
    // Holds each fsync back until it is let go, once `closed` is set.
    let closed = Arc::new(AtomicBool::new(false));
    let (let_go, held) = mpsc::channel::<()>();
    let (closed_too, held) = (Arc::clone(&closed), Mutex::new(held));
    let options = with_sync(move |file| {
        if closed_too.load(Ordering::SeqCst) {
            let _ = held.lock().recv();
        }
        file.sync_data()
    });
    let mut store = LogStore::open(dir.path(), LogOptions { database_bytes: 1 << 20, ..options }).unwrap();
    append(&mut store, [entry(1, 0, 10)]).await;
    let before = store.stats();
    closed.store(true, Ordering::SeqCst);
    let mut told = Vec::new();
    for index in 1..=100 {
        told.push(start_append(&mut store, [entry(1, index, 10)]).await);
    }
    assert_eq!(
        indexes(&all(&store).await),
        (0..=100).collect::<Vec<_>>(),
        "readable, though nothing is durable"
    );
    closed.store(false, Ordering::SeqCst);
    drop(let_go);
    for told in told {
        told.await.unwrap();
    }
    let after = store.stats();
    assert_eq!(after.appended_entries - before.appended_entries, 100);
    assert!(after.appended_bytes > before.appended_bytes);
    assert!(after.fsync_nanos > before.fsync_nanos);
    // One for the first append, one for all that queued behind it, and some slack for a slow start.
    let fsyncs = after.fsyncs - before.fsyncs;
    assert!(fsyncs <= 5, "{fsyncs} fsyncs for 100 appends");
    store.shutdown().await.unwrap();
    assert_eq!(all(&open(dir.path())).await.len(), 101);
}

#[tokio::test]
async fn a_hung_disk_is_distinguished_from_a_slow_one() {
    let dir = tempfile::tempdir().unwrap();
    let (let_go, held) = mpsc::channel::<()>();
    let (closed, held) = (Arc::new(AtomicBool::new(false)), Mutex::new(held));
    let closed_too = Arc::clone(&closed);
    let options = with_sync(move |file| {
        if closed_too.load(Ordering::SeqCst) {
            let _ = held.lock().recv();
        }
        file.sync_data()
    });
    let mut store = LogStore::open(dir.path(), options).unwrap();
    append(&mut store, [entry(1, 0, 10)]).await;
    let is_idle = async || store.unfinished_for().is_none();
    eventually("the first write ends", is_idle).await;
    closed.store(true, Ordering::SeqCst);
    let told = start_append(&mut store.clone(), [entry(1, 1, 10)]).await;
    let long = Duration::from_millis(100);
    eventually("the write hangs", async || {
        store.unfinished_for().is_some_and(|unfinished| unfinished > long)
    })
    .await;
    drop(let_go);
    told.await.unwrap();
    eventually("the second write ends", is_idle).await;
}

#[test]
fn a_fixable_error_names_the_fix() {
    let message_for = |errno: i32| {
        let error = io::Error::from_raw_os_error(errno);
        describe(&crate::storage::files::failed("write", Path::new("/data/log/db"))(error))
    };
    let full = message_for(28);
    assert!(full.starts_with("cannot write /data/log/db (free disk space"), "{full}");
    assert!(full.ends_with("): No space left on device (os error 28)"), "{full}");
    assert!(message_for(30).contains("repair or replace the disk"), "{}", message_for(30));
    assert_eq!(message_for(5), "cannot write /data/log/db: Input/output error (os error 5)");
}

#[tokio::test]
async fn after_a_failed_fsync_nothing_is_acknowledged_or_retried() {
    let dir = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(Mutex::new(0));
    let (broken_too, calls_too) = (Arc::clone(&broken), Arc::clone(&calls));
    let options = with_sync(move |file| {
        if broken_too.load(Ordering::SeqCst) {
            *calls_too.lock() += 1;
            return Err(io::Error::other("the disk is on fire"));
        }
        file.sync_data()
    });
    let mut store = LogStore::open(dir.path(), options).unwrap();
    append(&mut store, [entry(1, 0, 10)]).await;
    broken.store(true, Ordering::SeqCst);
    let told = start_append(&mut store, [entry(1, 1, 10)]).await.await.unwrap_err().to_string();
    assert!(told.contains("cannot fdatasync") && told.contains("/journal: the disk is on fire"), "{told}");
    let later = start_append(&mut store, [entry(1, 2, 10)]).await.await.unwrap_err().to_string();
    assert!(later.contains("the disk is on fire"), "{later}");
    assert!(store.save_vote(&vote(2)).await.unwrap_err().to_string().contains("the disk is on fire"));
    assert!(store.truncate_after(None).await.is_err());
    assert!(store.purge(log_id(1, 0)).await.is_err());
    assert!(store.save_committed(None).await.is_err());
    assert!(store.reader().entries_from(0, 100).await.is_err());
    assert!(store.shutdown().await.unwrap_err().to_string().contains("the disk is on fire"));
    drop(store);
    assert_eq!(*calls.lock(), 1, "one fsync failed, and there was no other");
    // What was acknowledged is there after a restart.
    let crashed = tempfile::tempdir().unwrap();
    let mut store = open(&copy(dir.path(), crashed.path()));
    assert_eq!(all(&store).await[0], entry(1, 0, 10));
    assert_eq!(store.reader().read_vote().await.unwrap(), None);
    store.get_log_state().await.unwrap();
}

#[tokio::test]
async fn a_vote_that_is_not_durable_is_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let broken_too = Arc::clone(&broken);
    let options = with_sync(move |file| {
        if broken_too.load(Ordering::SeqCst) { Err(io::Error::other("no")) } else { file.sync_data() }
    });
    let mut store = LogStore::open(dir.path(), options).unwrap();
    broken.store(true, Ordering::SeqCst);
    let error = store.save_vote(&vote(9)).await.unwrap_err().to_string();
    assert!(error.contains("/meta/db: no"), "{error}");
    assert!(store.reader().read_vote().await.is_err());
}

#[tokio::test]
async fn an_election_waits_for_one_fsync_of_each_voter() {
    let dir = tempfile::tempdir().unwrap();
    let fsyncs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&fsyncs);
    let options = with_sync(move |file| {
        counted.fetch_add(1, Ordering::SeqCst);
        file.sync_data()
    });
    let mut store = LogStore::open(dir.path(), options).unwrap();
    let before = fsyncs.load(Ordering::SeqCst);
    store.save_vote(&Vote::new(5, 7)).await.unwrap();
    store.save_vote(&Vote::new_committed(5, 7)).await.unwrap();
    assert_eq!(fsyncs.load(Ordering::SeqCst) - before, 1);
    assert_eq!(store.reader().read_vote().await.unwrap(), Some(Vote::new_committed(5, 7)));
    // The process was killed.
    let killed = tempfile::tempdir().unwrap();
    let store = open(&copy(dir.path(), killed.path()));
    assert_eq!(store.reader().read_vote().await.unwrap(), Some(Vote::new_committed(5, 7)));
}

#[tokio::test]
async fn a_panic_of_the_writer_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let broken_too = Arc::clone(&broken);
    let options = with_sync(move |file| {
        assert!(!broken_too.load(Ordering::SeqCst), "as sled might");
        file.sync_data()
    });
    let mut store = LogStore::open(dir.path(), options).unwrap();
    broken.store(true, Ordering::SeqCst);
    let told = start_append(&mut store, [entry(1, 0, 10)]).await.await.unwrap_err().to_string();
    assert!(told.contains("the log writer panicked: as sled might"), "{told}");
}

/// 40 entries in a dozen databases, the first ten of them in one block.
async fn fill(store: &mut LogStore) {
    append(store, (0..10).map(|index| entry(1, index, 100))).await;
    for index in 10..40 {
        append(store, [entry(1, index, 500)]).await;
    }
}

/// Truncates to `after` with a crash at `step`; a start finishes it.
async fn crash_in_truncation(step: Step, countdown: u32, after: u64) {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LogStore::open(dir.path(), failing_at(step, countdown)).unwrap();
    fill(&mut store).await;
    append(&mut store, [entry(1, 40, 10), entry(1, 41, 10), entry(1, 42, 10)]).await;
    store.save_vote(&vote(1)).await.unwrap();
    let error = store.truncate_after(Some(log_id(1, after))).await.unwrap_err().to_string();
    assert!(error.contains("crash"), "{error}");
    let crashed = tempfile::tempdir().unwrap();
    let mut store = open(&copy(dir.path(), crashed.path()));
    assert_eq!(state(&mut store).await, (None, Some(after)), "{step:?}");
    assert_eq!(indexes(&all(&store).await), (0..=after).collect::<Vec<_>>());
    // The old suffix must not come back.
    append(&mut store, [entry(2, after + 1, 100)]).await;
    store.shutdown().await.unwrap();
    let store = open(crashed.path());
    let entries = all(&store).await;
    assert_eq!(indexes(&entries), (0..=after + 1).collect::<Vec<_>>());
    assert_eq!(entries.last(), Some(&entry(2, after + 1, 100)));
}

#[tokio::test]
async fn an_interrupted_truncation_is_completed_at_startup() {
    // Across databases; at the border of two; in the newest one.
    for after in [4, 11, 41] {
        crash_in_truncation(Step::TruncationRecorded, 1, after).await;
    }
    for (step, countdown) in
        [(Step::TruncatedDatabase, 1), (Step::TruncatedDatabase, 4), (Step::TakenBack, 1)]
    {
        crash_in_truncation(step, countdown, 4).await;
    }
}

#[tokio::test]
async fn an_interrupted_purge_is_completed_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LogStore::open(dir.path(), failing_at(Step::TrimRecorded, 1)).unwrap();
    fill(&mut store).await;
    store.purge(log_id(1, 30)).await.unwrap();
    store.trim_history(start(31)).await.unwrap_err();
    let crashed = tempfile::tempdir().unwrap();
    copy(dir.path(), crashed.path());
    let before = databases(crashed.path());
    let mut store = open(crashed.path());
    assert_eq!(state(&mut store).await, (Some(30), Some(39)));
    assert_eq!(indexes(&all(&store).await), (31..40).collect::<Vec<_>>());
    let after = databases(crashed.path());
    assert!(before.ends_with(&after) && after.len() + 3 <= before.len(), "{after:?} of {before:?}");
    assert!(after[1..].iter().all(|name| name.as_str() > "log-00000000000000000031"), "{after:?}");
    // One that goes beyond the end: nothing of the log is left.
    let dir = tempfile::tempdir().unwrap();
    let mut store = LogStore::open(dir.path(), failing_at(Step::PurgeRecorded, 1)).unwrap();
    fill(&mut store).await;
    store.purge(log_id(2, 90)).await.unwrap_err();
    let crashed = tempfile::tempdir().unwrap();
    let mut store = open(&copy(dir.path(), crashed.path()));
    assert_eq!(state(&mut store).await, (Some(90), Some(90)));
    assert_eq!(databases(crashed.path()), Vec::<String>::new());
}

#[tokio::test]
async fn a_crash_between_two_databases_loses_nothing() {
    let steps = [Step::DatabaseCreated, Step::DatabaseSealed];
    for (step, countdown) in steps.into_iter().flat_map(|step| [(step, 1), (step, 3)]) {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LogStore::open(dir.path(), failing_at(step, countdown)).unwrap();
        let mut stored = 0;
        while start_append(&mut store, [entry(1, stored, 900)]).await.await.is_ok() {
            stored += 1;
        }
        let crashed = tempfile::tempdir().unwrap();
        let mut store = open(&copy(dir.path(), crashed.path()));
        assert_eq!(all(&store).await.len() as u64, stored, "{step:?}");
        append(&mut store, [entry(1, stored, 900)]).await;
        assert_eq!(all(&store).await.len() as u64, stored + 1);
    }
}

#[tokio::test]
async fn leftovers_of_a_removed_database_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let leftover = dir.path().join("removed-00000000000000000000-0/blobs");
    fs::create_dir_all(&leftover).unwrap();
    let mut store = open(dir.path());
    assert_eq!(state(&mut store).await, (None, None));
    store.shutdown().await.unwrap();
    assert!(!leftover.exists());
}

/// A crash while sled opens leaves a partial or empty snapshot.
#[tokio::test]
async fn an_unfinished_sled_snapshot_does_not_block_startup() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, [entry(1, 0, 10)]).await;
    store.save_vote(&vote(3)).await.unwrap();
    store.shutdown().await.unwrap();
    for database in [dir.path().join(&databases(dir.path())[0]), dir.path().join("meta")] {
        fs::write(database.join("snap.0000000000001F89.generating"), [0x8a, 0x1f]).unwrap();
        fs::write(database.join("snap.0000000000001F90.generating"), []).unwrap();
    }
    let mut store = open(dir.path());
    assert_eq!(all(&store).await, [entry(1, 0, 10)]);
    assert_eq!(store.reader().read_vote().await.unwrap(), Some(vote(3)));
    append(&mut store, [entry(1, 1, 10)]).await;
}

/// A kill or a power cut while a database is created leaves a part of sled's settings.
#[tokio::test]
async fn unfinished_sled_settings_do_not_block_startup() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).shutdown().await.unwrap();
    let whole = fs::read(dir.path().join("meta/conf")).unwrap();
    // What sled writes into a data file before anything is inserted.
    let created = tempfile::tempdir().unwrap();
    drop(SledDirectory::open(created.path(), Hooks::default(), Arc::default()).unwrap());
    let begun = fs::read(created.path().join("db")).unwrap();
    // As far as the first of sled's two writes, and around it.
    for length in [0, 9, whole.len() - 4, whole.len() - 1] {
        for data in [None, Some(&begun[..0]), Some(&begun[..])] {
            let crashed = tempfile::tempdir().unwrap();
            let meta = crashed.path().join("meta");
            fs::create_dir(&meta).unwrap();
            fs::write(meta.join("conf"), &whole[..length]).unwrap();
            if let Some(data) = data {
                fs::write(meta.join("db"), data).unwrap();
            }
            let mut store = LogStore::open(crashed.path(), small())
                .unwrap_or_else(|error| panic!("{length} bytes, {data:?}: {}", describe(&error)));
            append(&mut store, [entry(1, 0, 10)]).await;
            assert_eq!(indexes(&all(&store).await), [0]);
        }
    }
    // With data, partial settings are corruption.
    let conf = dir.path().join("meta/conf");
    fs::write(&conf, &whole[..whole.len() - 4]).unwrap();
    LogStore::open(dir.path(), small()).err().unwrap();
    assert_eq!(fs::read(&conf).unwrap().len(), whole.len() - 4, "it is left as it is");
}
