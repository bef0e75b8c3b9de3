//! Durable appends that are not yet in the newest database.

use openraft::storage::RaftLogStorage as _;

use super::super::databases::name_of;
use super::super::sled_directory::sled_file_bytes;
use super::{LogOptions, LogStore, all, append, entry, log_id, start_append};

#[tokio::test]
async fn a_block_is_written_into_a_database_about_once() {
    const ENTRIES: u64 = 1_000;
    const BYTES: usize = 7_900;
    let dir = tempfile::tempdir().unwrap();
    let mut store = LogStore::open(dir.path(), LogOptions::default()).unwrap();
    for first in (0..ENTRIES).step_by(10) {
        append(&mut store, (first..first + 10).map(|index| entry(1, index, BYTES))).await;
    }
    store.shutdown().await.unwrap();
    let written = sled_file_bytes(&dir.path().join(name_of(0))).unwrap();
    let times = written as f64 / (ENTRIES * BYTES as u64) as f64;
    assert!((1.0..1.6).contains(&times), "{times:.2} times");
}

#[tokio::test]
async fn reads_and_truncations_cover_unflushed_entries() {
    let dir = tempfile::tempdir().unwrap();
    // Large enough for keys to be reserved, but so small that most reads go to the database.
    let options = LogOptions { tail_cache_bytes: 2 << 20, ..LogOptions::default() };
    let mut store = LogStore::open(dir.path(), options.clone()).unwrap();
    let mut expected = Vec::new();
    for term in 1..=30 {
        let next = expected.len() as u64;
        let entries: Vec<_> = (next..next + 10).map(|index| entry(term, index, 20_000)).collect();
        expected.extend(entries.clone());
        start_append(&mut store, entries).await.await.unwrap();
        if term % 7 == 0 {
            store.truncate_after(Some(log_id(term, next))).await.unwrap();
            expected.truncate(next as usize + 1);
        }
        assert!(all(&store).await == expected, "in term {term}");
    }
    store.shutdown().await.unwrap();
    assert!(all(&LogStore::open(dir.path(), options).unwrap()).await == expected);
}
