use std::fs;
use std::io::{Read as _, Write as _};
use std::path::Path;

use bytes::Bytes;

use super::format::{END_BYTES, FIXED_BYTES};
use super::*;
use crate::storage::StorageError;

fn id(index: u64) -> SnapshotId {
    SnapshotId { index, term: 3 }
}

fn body(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i * 7 + i / 251) as u8).collect()
}

fn make(store: &SnapshotStore, index: u64, header: &[u8], body: &[u8]) -> SnapshotFile {
    let mut writer = store.create(id(index), header).unwrap();
    writer.write_all(body).unwrap();
    writer.finish().unwrap()
}

fn read(file: &SnapshotFile) -> Vec<u8> {
    let mut bytes = Vec::new();
    file.body().read_to_end(&mut bytes).unwrap();
    bytes
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn store() -> (tempfile::TempDir, SnapshotStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    (dir, store)
}

/// Version 1 must stay readable, so this file never changes. A new version gets its own file.
const GOLDEN: &[u8] = include_bytes!("../golden/snapshot-v1.sk");
const GOLDEN_HEADER: &[u8] = b"a header, which its maker understands";

fn golden_body() -> Vec<u8> {
    body(3_000)
}

#[test]
fn the_golden_snapshot_of_version_1_can_be_read() {
    let (dir, store) = store();
    fs::write(dir.path().join("snapshot-00000000000000000042-3.sk"), GOLDEN).unwrap();
    let file = store.open_newest(|_| false).unwrap().unwrap();
    assert_eq!((file.id(), file.header()), (id(42), GOLDEN_HEADER));
    assert_eq!(read(&file), golden_body());
    let again = make(&store, 42, GOLDEN_HEADER, &golden_body());
    assert_eq!(fs::read(again.path()).unwrap(), GOLDEN, "and version 1 is still what is written");
}

#[test]
fn bodies_of_every_length_round_trip() {
    let (_dir, store) = store();
    let lengths = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES + 17];
    for (index, length) in (0..).zip(lengths) {
        let file = make(&store, index, b"head", &body(length));
        assert!(read(&file) == body(length), "{length} bytes");
        assert_eq!(file.header(), b"head");
        let mut chunks = file.body();
        let mut count = 0;
        while let Some(chunk) = chunks.next_chunk().unwrap() {
            assert!(!chunk.is_empty() && chunk.len() <= CHUNK_BYTES);
            count += 1;
        }
        assert_eq!(count, length.div_ceil(CHUNK_BYTES));
    }
}

#[test]
fn the_last_two_are_kept_and_nothing_unfinished() {
    let (dir, store) = store();
    for index in [5, 10, 7, 30] {
        make(&store, index, b"", &body(10));
    }
    assert_eq!(store.list().unwrap(), [id(30), id(10)]);
    let mut unfinished = store.create(id(40), b"").unwrap();
    unfinished.write_all(&body(100)).unwrap();
    assert_eq!(names(dir.path()).len(), 3);
    drop(unfinished);
    assert_eq!(names(dir.path()).len(), 2, "a writer that is given up leaves nothing");
    std::mem::forget(store.create(id(41), b"").unwrap());
    store.receive(id(42), 100, [0; 32]).unwrap();
    assert_eq!(names(dir.path()).len(), 4);
    let store = SnapshotStore::open(dir.path()).unwrap();
    assert_eq!(names(dir.path()).len(), 2, "nor does a crash");
    assert_eq!(store.open_newest(|_| false).unwrap().unwrap().id(), id(30));
}

#[test]
fn an_empty_directory_has_no_snapshot() {
    let (_dir, store) = store();
    assert!(store.open_newest(|before| before.is_some()).unwrap().is_none());
    assert!(matches!(store.open_snapshot(id(1)), Err(StorageError::Io { .. })));
}

#[test]
fn the_only_snapshot_is_set_aside_if_the_log_has_everything() {
    let (dir, store) = store();
    let file = make(&store, 7, b"head", &body(500));
    let mut damaged = fs::read(file.path()).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(file.path(), &damaged).unwrap();
    store.open_newest(|before| before.is_some()).unwrap_err();
    assert!(store.open_newest(|before| before.is_none()).unwrap().is_none());
    assert!(names(dir.path()).iter().any(|name| name.ends_with(".corrupt")));
}

#[test]
fn every_damaged_byte_is_reported_with_its_location() {
    let (_dir, store) = store();
    let file = make(&store, 1, b"head", &body(500));
    let sound = fs::read(file.path()).unwrap();
    for at in 0..sound.len() {
        let mut damaged = sound.clone();
        damaged[at] ^= 0x04;
        fs::write(file.path(), &damaged).unwrap();
        let error = store.open_newest(|before| before.is_some()).unwrap_err();
        let version = 6..8;
        match error {
            StorageError::CorruptFile { offset, .. } => assert!(offset <= sound.len() as u64),
            StorageError::NewerFormat { .. } => assert!(version.contains(&at), "byte {at}"),
            other => panic!("byte {at}: {other}"),
        }
    }
    for length in 0..sound.len() {
        fs::write(file.path(), &sound[..length]).unwrap();
        let error = store.open_newest(|before| before.is_some()).unwrap_err();
        assert!(matches!(error, StorageError::CorruptFile { .. }), "{length} bytes: {error}");
    }
    fs::write(file.path(), [&sound[..], b"more"].concat()).unwrap();
    assert!(matches!(
        store.open_newest(|before| before.is_some()).unwrap_err(),
        StorageError::CorruptFile { .. }
    ));
    let place = FIXED_BYTES + 4;
    let mut damaged = sound.clone();
    damaged[place + 8 + 100] ^= 1;
    fs::write(file.path(), &damaged).unwrap();
    let error = store.open_newest(|before| before.is_some()).unwrap_err().to_string();
    assert!(error.contains(&format!("is corrupt at byte {place}: the checksum of a chunk")), "{error}");
}

#[test]
fn reordered_chunks_are_detected() {
    let (_dir, store) = store();
    let file = make(&store, 1, b"", &body(2 * CHUNK_BYTES));
    let sound = fs::read(file.path()).unwrap();
    let (start, rest) = sound.split_at(FIXED_BYTES);
    let (first, rest) = rest.split_at(8 + CHUNK_BYTES);
    let (second, end) = rest.split_at(8 + CHUNK_BYTES);
    assert_eq!(end.len(), END_BYTES);
    fs::write(file.path(), [start, second, first, end].concat()).unwrap();
    let error = store.open_newest(|before| before.is_some()).unwrap_err().to_string();
    assert!(error.contains("the hash of the file is wrong"), "{error}");
}

#[test]
fn the_previous_snapshot_is_used_only_if_the_log_reaches_it() {
    let (dir, store) = store();
    make(&store, 10, b"", &body(10));
    let newest = make(&store, 20, b"", &body(10));
    let mut damaged = fs::read(newest.path()).unwrap();
    let at = damaged.len() - END_BYTES - 1;
    damaged[at] ^= 1;
    fs::write(newest.path(), &damaged).unwrap();
    let error = store.open_newest(|_| false).unwrap_err().to_string();
    assert!(error.contains("snapshot-00000000000000000020-3.sk is corrupt at byte 32"), "{error}");
    assert_eq!(store.list().unwrap(), [id(20), id(10)], "nothing was touched");
    let taken = store.open_newest(|before| before == Some(id(10))).unwrap().unwrap();
    assert_eq!(taken.id(), id(10));
    assert_eq!(store.list().unwrap(), [id(10)]);
    assert!(names(dir.path()).contains(&"snapshot-00000000000000000020-3.sk.corrupt".to_owned()));
}

#[test]
fn a_newer_format_and_a_wrong_name_are_refused() {
    let (dir, store) = store();
    let file = make(&store, 10, b"", &body(10));
    let mut newer = fs::read(file.path()).unwrap();
    newer[6] = 2;
    fs::write(file.path(), &newer).unwrap();
    let error = store.open_newest(|before| before.is_some()).unwrap_err().to_string();
    assert!(
        error.contains("has format version 2, but this version of sandkeeper reads versions up to 1"),
        "{error}"
    );
    newer[6] = 1;
    fs::write(file.path(), &newer).unwrap();
    fs::rename(file.path(), dir.path().join("snapshot-00000000000000000011-3.sk")).unwrap();
    let error = store.open_newest(|before| before.is_some()).unwrap_err().to_string();
    assert!(error.contains("does not match its file name"), "{error}");
}

#[tokio::test]
async fn a_file_that_is_deleted_can_be_read_to_its_end() {
    let (_dir, store) = store();
    let file = make(&store, 1, b"head", &body(3_000));
    let whole = fs::read(file.path()).unwrap();
    let first = file.read_chunk(0, 1_000).await.unwrap();
    make(&store, 2, b"", b"");
    make(&store, 3, b"", b"");
    assert!(!file.path().exists());
    let rest = file.read_chunk(1_000, usize::MAX).await.unwrap();
    assert_eq!([first, rest].concat(), whole);
    assert_eq!(file.read_chunk(file.length(), 10).await.unwrap(), Bytes::new());
    assert_eq!(file.read_chunk(file.length() + 5, 10).await.unwrap(), Bytes::new());
    assert_eq!(read(&file), body(3_000));
}

async fn send(from: &SnapshotFile, to: &mut SnapshotReceiver, until: u64) {
    while to.offset() < until {
        let max = 700.min(until - to.offset()) as usize;
        let chunk = from.read_chunk(to.offset(), max).await.unwrap();
        to.write(to.offset(), chunk).await.unwrap();
    }
}

#[tokio::test]
async fn a_follower_gets_an_identical_file() {
    let ((_a, leader), (dir, follower)) = (store(), store());
    let sent = make(&leader, 9, b"head", &body(10_000));
    let mut receiver = follower.receive(sent.id(), sent.length(), sent.digest()).unwrap();
    send(&sent, &mut receiver, sent.length()).await;
    assert_eq!(follower.list().unwrap(), [], "it is nothing before it is whole");
    let received = receiver.finish(|_| Ok(())).await.unwrap();
    assert_eq!((received.id(), received.header()), (sent.id(), sent.header()));
    assert_eq!(fs::read(received.path()).unwrap(), fs::read(sent.path()).unwrap());
    assert_eq!(names(dir.path()), ["snapshot-00000000000000000009-3.sk"]);
}

#[tokio::test]
async fn an_interrupted_transfer_resumes() {
    let ((_a, leader), (_b, follower)) = (store(), store());
    let sent = make(&leader, 9, b"head", &body(10_000));
    let begin = || follower.receive(sent.id(), sent.length(), sent.digest()).unwrap();
    let mut first = begin();
    send(&sent, &mut first, 2_100).await;
    let mut second = begin();
    assert_eq!(second.offset(), 2_100);
    // The old receiver still exists, but can do no harm.
    let late = sent.read_chunk(2_100, 100).await.unwrap();
    assert!(matches!(first.write(2_100, late.clone()).await, Err(ReceiveError::Superseded)));
    // A chunk that is repeated, or was lost, is refused; the transfer goes on.
    let wrong = second.write(1_400, late.clone()).await.unwrap_err();
    assert!(matches!(wrong, ReceiveError::WrongOffset { offset: 1_400, expected: 2_100 }));
    assert!(second.write(2_800, late).await.is_err());
    send(&sent, &mut second, sent.length()).await;
    let received = second.finish(|_| Ok(())).await.unwrap();
    assert_eq!(read(&received), body(10_000));
    // A newer snapshot starts at offset 0, and the other partial file is removed.
    let newer = make(&leader, 12, b"", &body(10_000));
    let mut receiver = follower.receive(newer.id(), newer.length(), newer.digest()).unwrap();
    send(&newer, &mut receiver, 700).await;
    assert_eq!(follower.receive(id(13), 5, [0; 32]).unwrap().offset(), 0);
    assert_eq!(follower.receive(newer.id(), newer.length(), newer.digest()).unwrap().offset(), 0);
}

#[tokio::test]
async fn a_damaged_or_incomplete_snapshot_is_rejected() {
    let ((_a, leader), (dir, follower)) = (store(), store());
    let sent = make(&leader, 9, b"head", &body(10_000));
    let begin = |digest| follower.receive(sent.id(), sent.length(), digest).unwrap();
    let whole = sent.read_chunk(0, usize::MAX).await.unwrap();

    let mut receiver = begin(sent.digest());
    receiver.write(0, whole.slice(..500)).await.unwrap();
    let early = receiver.finish(|_| Ok(())).await.unwrap_err();
    assert!(matches!(early, ReceiveError::Incomplete { received: 500, .. }), "{early}");

    let mut damaged = whole.to_vec();
    damaged[5_000] ^= 1;
    let mut receiver = begin(sent.digest());
    assert_eq!(receiver.offset(), 500);
    receiver.write(500, Bytes::from(damaged).slice(500..)).await.unwrap();
    let refused = receiver.finish(|_| Ok(())).await.unwrap_err();
    assert!(matches!(&refused, ReceiveError::Damaged { what } if what.contains("checksum")), "{refused}");

    let mut receiver = begin(sent.digest());
    assert_eq!(receiver.offset(), 0, "what was damaged is thrown away");
    let too_long = receiver.write(0, [&whole[..], b"x"].concat().into()).await.unwrap_err();
    assert!(matches!(too_long, ReceiveError::TooLong { .. }), "{too_long}");

    let mut receiver = begin([7; 32]);
    receiver.write(0, whole).await.unwrap();
    let another = receiver.finish(|_| Ok(())).await.unwrap_err();
    assert!(
        matches!(&another, ReceiveError::Damaged { what } if what.contains("differs from the announced")),
        "{another}"
    );

    assert_eq!(follower.list().unwrap(), []);
    assert_eq!(names(dir.path()), Vec::<String>::new());
}

#[test]
fn a_header_above_the_limit_is_refused() {
    let (dir, store) = store();
    assert!(store.create(id(1), &vec![0; MAX_HEADER_BYTES + 1]).is_err());
    assert_eq!(names(dir.path()), Vec::<String>::new());
}
