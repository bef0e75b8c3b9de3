//! Corruption on disk. Blocks are damaged through sled, so that its own checksums stay valid.

use super::super::block::{BlockBuilder, EncodedBlock, head_key};
use super::*;

/// A closed log of some databases, all of them sealed; the first block has entries 0 to 9.
async fn closed_log() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..10).map(|index| entry(1, index, 100))).await;
    for index in 10..30 {
        append(&mut store, [entry(1, index, 500)]).await;
    }
    append(&mut store, [entry(1, 30, 50_000)]).await;
    store.shutdown().await.unwrap();
    dir
}

/// Works on a database of a closed log.
fn with_sled<T>(dir: &Path, name: &str, work: impl FnOnce(&sled::Db) -> T) -> T {
    // sled's background threads keep the lock for a moment after the database is dropped.
    if let Ok(data) = File::open(dir.join(name).join("db")) {
        data.lock().unwrap();
    }
    let config = sled::Config::new().path(dir.join(name)).segment_size(2 << 20).flush_every_ms(None);
    let db = config.open().unwrap();
    let result = work(&db);
    db.flush().unwrap();
    result
}

fn first_database(dir: &Path) -> String {
    databases(dir)[0].clone()
}

fn last_database(dir: &Path) -> String {
    databases(dir).pop().unwrap()
}

fn open_error(dir: &Path) -> String {
    crate::storage::describe(&LogStore::open(dir, small()).err().unwrap())
}

/// The error from opening or reading the log.
async fn read_error(dir: &Path) -> String {
    let store = match LogStore::open(dir, small()) {
        Ok(store) => store,
        Err(error) => return crate::storage::describe(&error),
    };
    let error = store.reader().try_get_log_entries(..).await.unwrap_err().to_string();
    store.shutdown().await.unwrap();
    error
}

fn flip(db: &sled::Db, key: &[u8], at: usize) {
    let mut value = db.get(key).unwrap().unwrap().to_vec();
    value[at] ^= 0x10;
    db.insert(key, value).unwrap();
}

#[tokio::test]
async fn a_flipped_bit_is_found_wherever_it_is() {
    let dir = closed_log().await;
    let name = first_database(dir.path());
    let length = with_sled(dir.path(), &name, |db| db.get(head_key(0)).unwrap().unwrap().len());
    for at in (0..length).filter(|at| *at < 60 || at % 97 == 0) {
        let damaged = tempfile::tempdir().unwrap();
        copy(&dir.path().join(&name), &damaged.path().join(&name));
        copy(&dir.path().join("meta"), &damaged.path().join("meta"));
        let next = &databases(dir.path())[1];
        copy(&dir.path().join(next), &damaged.path().join(next));
        with_sled(damaged.path(), &name, |db| flip(db, &head_key(0), at));
        let directory = damaged.path();
        let databases = super::super::databases::Databases::scan(directory, Hooks::default(), Arc::default());
        let error = databases.unwrap().databases.read(0, 5, usize::MAX).unwrap_err().to_string();
        assert!(error.contains(&name), "byte {at}: {error}");
        assert!(error.contains("key 0") || error.contains("format version"), "byte {at}: {error}");
    }
}

#[tokio::test]
async fn a_corrupt_block_is_reported_with_its_location() {
    let dir = closed_log().await;
    let name = first_database(dir.path());
    with_sled(dir.path(), &name, |db| flip(db, &head_key(0), 100));
    let error = read_error(dir.path()).await;
    assert!(error.contains(&name) && error.contains("key 0") && error.contains("checksum"), "{error}");
}

#[tokio::test]
async fn a_corrupt_last_block_is_found_at_open() {
    let dir = closed_log().await;
    let name = last_database(dir.path());
    let key = with_sled(dir.path(), &name, |db| {
        let key = db.last().unwrap().unwrap().0;
        flip(db, &key, 300);
        key
    });
    assert_eq!(key.len(), 10, "it is a part");
    let error = open_error(dir.path());
    assert!(
        error.contains(&name) && error.contains("key 30 part 2") && error.contains("checksum"),
        "{error}"
    );
}

#[tokio::test]
async fn a_missing_block_is_a_hole() {
    let dir = closed_log().await;
    // In the middle of a database.
    let name = databases(dir.path())[1].clone();
    let first: u64 = name.trim_start_matches("log-").parse().unwrap();
    with_sled(dir.path(), &name, |db| db.remove(head_key(first + 1)).unwrap().unwrap());
    let error = read_error(dir.path()).await;
    assert!(error.contains(&name) && error.contains("gap in the log"), "{error}");
    // A whole database.
    fs::remove_dir_all(dir.path().join(&name)).unwrap();
    let error = read_error(dir.path()).await;
    assert!(error.contains("gap in the log"), "{error}");
    // The oldest database, which the purge record requires.
    let mut store = open(dir.path());
    store.purge(log_id(1, 3)).await.unwrap();
    store.shutdown().await.unwrap();
    fs::remove_dir_all(dir.path().join(first_database(dir.path()))).unwrap();
    let error = open_error(dir.path());
    assert!(error.contains("gap in the log: it is retained from entry 0,"), "{error}");
}

#[tokio::test]
async fn a_missing_end_of_a_sealed_database_is_a_hole() {
    let dir = closed_log().await;
    let name = databases(dir.path())[1].clone();
    with_sled(dir.path(), &name, |db| {
        let last = db.last().unwrap().unwrap().0;
        db.remove(last).unwrap()
    });
    let error = read_error(dir.path()).await;
    assert!(error.contains(&name) && error.contains("but the next database begins with"), "{error}");
}

/// sled treats the first unreadable message as a torn tail, but the entries after it were acknowledged.
#[tokio::test]
async fn a_lost_durable_tail_is_an_error() {
    let dir = closed_log().await;
    let name = last_database(dir.path());
    with_sled(dir.path(), &name, |db| {
        while let Some((key, _)) = db.last().unwrap().filter(|(key, _)| key[..8] >= head_key(30)[..]) {
            db.remove(key).unwrap();
        }
    });
    let error = open_error(dir.path());
    assert!(error.contains(&name) && error.contains("acknowledged entries are lost"), "{error}");
    fs::remove_dir_all(dir.path().join(&name)).unwrap();
    assert!(open_error(dir.path()).contains("were durable"));
}

#[tokio::test]
async fn a_torn_entry_is_removed_but_a_lost_part_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, [entry(1, 0, 10), entry(1, 1, 10)]).await;
    store.shutdown().await.unwrap();
    as_version_2(dir.path());
    let mut builder = BlockBuilder::new(None);
    builder.push(&entry(1, 2, 90_000)).unwrap();
    let parts = builder.finish();
    assert_eq!(parts.len(), 4);
    let insert = |db: &sled::Db, part: &EncodedBlock| db.insert(part.key(), part.value.clone()).unwrap();
    let name = first_database(dir.path());
    // Cut off: only the first two parts.
    with_sled(dir.path(), &name, |db| parts[..2].iter().for_each(|part| drop(insert(db, part))));
    let mut store = open(dir.path());
    assert_eq!(state(&mut store).await, (None, Some(1)));
    append(&mut store, [entry(1, 2, 90_000), entry(1, 3, 10)]).await;
    assert_eq!(indexes(&all(&store).await), [0, 1, 2, 3]);
    store.shutdown().await.unwrap();
    // Lost: an entry follows it.
    let name = databases(dir.path())[1].clone();
    assert_eq!(name, "log-00000000000000000002");
    for part in &parts {
        let lost = tempfile::tempdir().unwrap();
        copy(dir.path(), lost.path());
        with_sled(lost.path(), &name, |db| db.remove(part.key()).unwrap().unwrap());
        let error = read_error(lost.path()).await;
        assert!(error.contains(&name), "{error}");
        assert!(
            error.contains("missing")
                || error.contains("begins with this key")
                || error.contains("gap in the log"),
            "part {}: {error}",
            part.part
        );
    }
}

#[tokio::test]
async fn a_misnamed_database_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, [entry(1, 5, 5_000)]).await;
    append(&mut store, [entry(1, 6, 5_000)]).await;
    append(&mut store, [entry(1, 7, 10)]).await;
    store.shutdown().await.unwrap();
    let renamed = |from: u64, to: u64| {
        let (other, name) = (tempfile::tempdir().unwrap(), |first| format!("log-{first:020}"));
        copy(dir.path(), other.path());
        fs::rename(other.path().join(name(from)), other.path().join(name(to))).unwrap();
        other
    };
    let error = read_error(renamed(5, 3).path()).await;
    assert!(error.contains("its name indicates 3"), "{error}");
    // After the database that is rebuilt from the journal.
    let error = open_error(renamed(6, 9).path());
    assert!(
        error.contains("it begins with 7, but a later database, log-00000000000000000009, exists"),
        "{error}"
    );
}

#[tokio::test]
async fn newer_formats_are_refused() {
    // The whole directory.
    let dir = closed_log().await;
    let damaged = tempfile::tempdir().unwrap();
    copy(dir.path(), damaged.path());
    with_sled(damaged.path(), "meta", |db| db.insert("format", meta_record("format", &[4])).unwrap());
    let error = open_error(damaged.path());
    assert!(error.contains("meta has format version 4, but this version of sandkeeper reads"), "{error}");
    // A record.
    let damaged = tempfile::tempdir().unwrap();
    copy(dir.path(), damaged.path());
    with_sled(damaged.path(), "meta", |db| flip(db, b"format", 4));
    assert!(open_error(damaged.path()).contains("has format version 17"));
    // A block.
    with_sled(dir.path(), &first_database(dir.path()), |db| flip(db, &head_key(0), 4));
    let error = read_error(dir.path()).await;
    assert!(error.contains("has format version 18"), "{error}");
}

#[tokio::test]
async fn a_damaged_vote_and_a_lost_meta_are_errors() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.save_vote(&vote(5)).await.unwrap();
    append(&mut store, [entry(1, 0, 10)]).await;
    store.shutdown().await.unwrap();
    let damaged = tempfile::tempdir().unwrap();
    copy(dir.path(), damaged.path());
    with_sled(damaged.path(), "meta", |db| flip(db, b"vote", 10));
    let error = open_error(damaged.path());
    assert!(error.contains("key vote: its checksum is wrong"), "{error}");
    fs::remove_dir_all(dir.path().join("meta")).unwrap();
    let error = open_error(dir.path());
    assert!(error.contains("key format: the record is missing, but the log is not new"), "{error}");
}

/// Flips a bit in the last occurrence of `bytes` in a file.
fn flip_last(path: &Path, bytes: &[u8]) {
    let mut file = fs::read(path).unwrap();
    let at = file.windows(bytes.len()).rposition(|window| window == bytes).unwrap();
    file[at] ^= 1;
    fs::write(path, file).unwrap();
}

#[tokio::test]
async fn losing_entries_acknowledged_after_the_last_vote_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LogStore::open(dir.path(), LogOptions::default()).unwrap();
    for index in 0..4 {
        append(&mut store, [entry(1, index, 100)]).await;
    }
    store.save_vote(&vote(1)).await.unwrap();
    for index in 4..20 {
        append(&mut store, [entry(1, index, 20)]).await;
    }
    assert_eq!(databases(dir.path()).len(), 1);
    let wrong = "the checksum of its body is wrong, but ";
    for (lost, how) in [(5, "the record at byte "), (19, "entries up to 19 were durable")] {
        let killed = tempfile::tempdir().unwrap();
        copy(dir.path(), killed.path());
        flip_last(&killed.path().join("journal"), format!("1:{lost}:").as_bytes());
        let error = open_error(killed.path());
        assert!(
            error.contains(&format!("/journal is corrupt at byte {}: {wrong}{how}", lost * 512)),
            "{error}"
        );
        assert!(error.contains("acknowledged entries are lost"), "{error}");
    }
}

/// The newest database is rebuilt from the journal, so its own files do not matter.
#[tokio::test]
async fn a_damaged_newest_database_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..4).map(|index| entry(1, index, 100))).await;
    store.shutdown().await.unwrap();
    let newest = dir.path().join(last_database(dir.path()));
    fs::write(newest.join("db"), [7; 5_000]).unwrap();
    fs::write(newest.join("conf"), []).unwrap();
    assert_eq!(indexes(&all(&open(dir.path())).await), [0, 1, 2, 3]);
}

#[tokio::test]
async fn losing_a_granted_vote_is_detected() {
    for entries in [0, 3] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(dir.path());
        append(&mut store, (0..entries).map(|index| entry(1, index, 10))).await;
        store.save_vote(&vote(5)).await.unwrap();
        store.save_vote(&vote(6)).await.unwrap();
        let killed = tempfile::tempdir().unwrap();
        copy(dir.path(), killed.path());
        flip_last(&killed.path().join("meta").join("db"), b"SKLM\x01");
        let error = open_error(killed.path());
        assert!(error.contains("meta, key vote") && error.contains("was granted"), "{error}");
    }
}

/// No vote is lost, because `end` also records that it was committed.
#[tokio::test]
async fn a_committed_vote_survives_a_damaged_record() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.save_vote(&Vote::new(5, 7)).await.unwrap();
    store.save_vote(&Vote::new_committed(5, 7)).await.unwrap();
    store.shutdown().await.unwrap();
    flip_last(&dir.path().join("meta").join("db"), b"SKLM\x01");
    let store = open(dir.path());
    assert_eq!(store.reader().read_vote().await.unwrap(), Some(Vote::new_committed(5, 7)));
}

/// Entries were truncated and replaced. A damaged truncation record would bring the old ones back.
#[tokio::test]
async fn truncated_entries_do_not_reappear() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..20).map(|index| entry(1, index, 20))).await;
    store.truncate_after(Some(log_id(1, 4))).await.unwrap();
    let forgotten = async || {
        let forgotten = tempfile::tempdir().unwrap();
        copy(dir.path(), forgotten.path());
        flip_last(&forgotten.path().join("journal"), b"SKLJ\x01\x01");
        forgotten
    };
    // Until new entries follow, losing the truncation breaks no acknowledgement.
    assert_eq!(state(&mut open(forgotten().await.path())).await, (None, Some(19)));
    append(&mut store, (5..15).map(|index| entry(2, index, 20))).await;
    let error = open_error(forgotten().await.path());
    assert!(error.contains("/journal is corrupt at byte "), "{error}");
    assert!(error.contains("acknowledged entries are lost"), "{error}");
}

fn meta_record(key: &str, payload: &[u8]) -> Vec<u8> {
    let mut crc = crc32fast::Hasher::new();
    crc.update(key.as_bytes());
    crc.update(payload);
    [b"SKLM\x01", &crc.finalize().to_le_bytes()[..], payload].concat()
}

/// Converts to version 2, which has no journal and keeps everything in the databases.
fn as_version_2(dir: &Path) {
    with_sled(dir, "meta", |db| drop(db.insert("format", meta_record("format", &[2])).unwrap()));
    fs::remove_file(dir.join("journal")).unwrap();
    let mut end = fs::read(dir.join("end")).unwrap();
    for slot in end.as_chunks_mut::<512>().0 {
        slot[4] = 1;
        slot[5] &= !16;
        slot[64..80].fill(0);
        let crc = crc32fast::hash(&slot[..508]);
        slot[508..].copy_from_slice(&crc.to_le_bytes());
    }
    fs::write(dir.join("end"), end).unwrap();
}

/// Converts to version 1, which also lacks `end` and keeps those records in `meta/`.
fn as_version_1(dir: &Path, durable: u8) {
    as_version_2(dir);
    with_sled(dir, "meta", |db| {
        db.insert("format", meta_record("format", &[1])).unwrap();
        // An index; term and index of what was committed.
        db.insert("tail", meta_record("tail", &[1, durable, 1, 1, 7])).unwrap();
    });
    fs::remove_file(dir.join("end")).unwrap();
}

#[tokio::test]
async fn a_version_1_directory_is_upgraded() {
    let dir = closed_log().await;
    as_version_1(dir.path(), 30);
    // A newer version was interrupted before it upgraded the directory.
    fs::write(dir.path().join("end"), "half").unwrap();
    fs::write(dir.path().join("end.tmp"), "half").unwrap();
    let mut store = open(dir.path());
    assert_eq!(state(&mut store).await, (None, Some(30)));
    assert_eq!(store.read_committed().await.unwrap(), Some(log_id(1, 7)));
    assert!(!dir.path().join("end.tmp").exists());
    assert_eq!(indexes(&all(&store).await), (0..=30).collect::<Vec<_>>());
    store.shutdown().await.unwrap();
    with_sled(dir.path(), "meta", |db| assert_eq!(db.get("tail").unwrap(), None));
    // From now on, `end` is required.
    fs::remove_file(dir.path().join("end")).unwrap();
    let error = open_error(dir.path());
    assert!(error.contains("/end: it is missing, but the log is not new"), "{error}");
    // The old version's records are still enforced.
    let dir = closed_log().await;
    as_version_1(dir.path(), 31);
    let error = open_error(dir.path());
    assert!(error.contains("the log ends with 30, but entries up to 31 were durable"), "{error}");
}

#[tokio::test]
async fn a_version_2_directory_is_upgraded() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.save_vote(&vote(3)).await.unwrap();
    append(&mut store, (0..12).map(|index| entry(1, index, 500))).await;
    append(&mut store, [entry(1, 12, 10), entry(1, 13, 10)]).await;
    store.shutdown().await.unwrap();
    as_version_2(dir.path());
    let mut store = open(dir.path());
    assert_eq!(store.reader().read_vote().await.unwrap(), Some(vote(3)));
    store.truncate_after(Some(log_id(1, 12))).await.unwrap();
    append(&mut store, [entry(2, 13, 10)]).await;
    store.shutdown().await.unwrap();
    let entries = all(&open(dir.path())).await;
    assert_eq!((indexes(&entries), entries.last()), ((0..=13).collect(), Some(&entry(2, 13, 10))));
}

/// Readers get an error. The node does not need that history, and must not crash-loop because of it.
#[tokio::test]
async fn unreadable_old_history_fails_only_its_readers() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    for index in 0..30 {
        append(&mut store, [entry(1, index, 300)]).await;
    }
    store.save_committed(Some(log_id(1, 29))).await.unwrap();
    store.shutdown().await.unwrap();
    // Compression stores random bytes unchanged.
    flip_last(&dir.path().join(first_database(dir.path())).join("db"), &noise(1, 300)[100..108]);
    let store = open(dir.path());
    store.reader().entries_from(1, 1).await.unwrap_err();
    while store.reader().find_places().await.unwrap() {}
    store.reader().entries_from(1, 1).await.unwrap_err();
    assert_eq!(store.reader().entries_from(29, 1).await.unwrap(), [entry(1, 29, 300)]);
}
