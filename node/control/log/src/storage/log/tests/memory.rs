//! The faults of the disk in memory. Tests that loop over [`Disk::both`] cover the rest.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt as _;
use test_wait::eventually;

use super::*;
use crate::storage::log::DiskAccess;

/// Runs `work` on a store, and then drops its runtime, as a killed process would.
fn run_and_kill<T>(disk: &MemoryDisk, work: impl AsyncFnOnce(LogStore) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async { work(LogStore::in_memory(disk, Path::new("log"))).await })
}

async fn wait_for_hang(store: &LogStore) {
    eventually("a write hangs", async || store.unfinished_for().is_some()).await;
}

/// A disk on which entries 0 and 1 are synced, and 2 and 3 are only written.
fn killed_during_a_sync() -> MemoryDisk {
    let disk = MemoryDisk::default();
    run_and_kill(&disk, async |mut store| {
        append(&mut store, [blank(1, 0), blank(1, 1)]).await;
        disk.set_sync_time(Duration::from_hours(1));
        let flushed = start_append(&mut store, [blank(1, 2), blank(1, 3)]).await;
        wait_for_hang(&store).await;
        assert!(flushed.now_or_never().is_none());
    });
    disk
}

fn stored(disk: &MemoryDisk) -> Vec<u64> {
    run_and_kill(disk, async |store| indexes(&all(&store).await))
}

#[test]
fn a_power_cut_loses_any_suffix_of_the_unsynced_entries() {
    let mut losses = BTreeSet::new();
    for _ in 0..100 {
        let disk = killed_during_a_sync();
        let lost = disk.cut_power();
        assert_eq!(stored(&disk), (0..4 - lost as u64).collect::<Vec<_>>());
        losses.insert(lost);
    }
    assert_eq!(losses, BTreeSet::from([0, 1, 2]));
}

#[test]
fn a_failed_sync_stops_the_store_and_may_lose_only_what_it_did_not_acknowledge() {
    let fails = |access| if access == DiskAccess::Sync { Err(io::Error::other("EIO")) } else { Ok(()) };
    let mut found = BTreeSet::new();
    for _ in 0..100 {
        let disk = MemoryDisk::default();
        run_and_kill(&disk, async |mut store| append(&mut store, [blank(1, 0)]).await);
        run_and_kill(&disk.clone().with_faults(fails), async |mut store| {
            assert!(start_append(&mut store, [blank(1, 1)]).await.await.is_err());
            assert!(store.read_committed().await.unwrap_err().to_string().contains("EIO"));
        });
        found.insert(stored(&disk));
    }
    assert_eq!(found, BTreeSet::from([vec![0], vec![0, 1]]));
}

#[test]
fn unsynced_entries_survive_a_kill_and_are_durable_after_a_start() {
    for _ in 0..20 {
        let disk = killed_during_a_sync();
        assert_eq!(stored(&disk), [0, 1, 2, 3]);
        assert_eq!(disk.cut_power(), 0);
    }
}

#[test]
fn a_power_cut_keeps_a_vote_but_may_lose_its_committed_mark() {
    let mut marks = BTreeSet::new();
    for _ in 0..100 {
        let disk = MemoryDisk::default();
        run_and_kill(&disk, async |mut store| {
            store.save_vote(&Vote::new(3, 7)).await.unwrap();
            store.save_vote(&vote(3)).await.unwrap();
            append(&mut store, [blank(3, 0)]).await;
        });
        disk.cut_power();
        let found = run_and_kill(&disk, async |store| store.reader().read_vote().await.unwrap().unwrap());
        assert_eq!((found.leader_id, stored(&disk)), (vote(3).leader_id, vec![0]));
        marks.insert(found.committed);
    }
    assert_eq!(marks.len(), 2);
}

#[test]
fn a_shorter_sync_time_releases_a_hung_sync_and_queued_appends_share_the_next() {
    let disk = MemoryDisk::default();
    disk.set_sync_time(Duration::from_hours(1));
    run_and_kill(&disk, async |mut store| {
        let mut flushed = Vec::new();
        for index in 0..4 {
            flushed.push(start_append(&mut store, [blank(1, index)]).await);
            wait_for_hang(&store).await;
        }
        disk.set_sync_time(Duration::from_millis(1));
        let flushed = futures::future::try_join_all(flushed);
        tokio::time::timeout(Duration::from_mins(1), flushed).await.unwrap().unwrap();
        assert_eq!((store.stats().fsyncs, store.unfinished_for()), (2, None));
    });
}

#[test]
fn a_byte_limit_is_counted_in_whole_entries() {
    run_and_kill(&MemoryDisk::default(), async |mut store| {
        append(&mut store, (0..9).map(|index| entry(1, index, 1_000))).await;
        for (bytes, first) in [(0, Some(5)), (2_500, Some(4)), (7_000, None)] {
            assert_eq!(store.reader().first_within(bytes, 5).await.unwrap(), first);
        }
    });
}
