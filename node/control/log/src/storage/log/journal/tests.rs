use std::fs;
use std::time::SystemTime;

use openraft::EntryPayload;

use super::super::block::{BlockBuilder, log_id};
use super::super::tests::entry;
use super::*;
use crate::raft_types::EntryData;

const START: JournalStart = JournalStart { first: 7, salt: 0x1122_3344_5566_7788 };

/// The blocks of one append.
fn blocks(term: u64, indexes: std::ops::Range<u64>, size: usize) -> Vec<EncodedBlock> {
    let mut builder = BlockBuilder::new(Some(log_id(1, 5)));
    for index in indexes {
        builder.push(&entry(term, index, size)).unwrap();
    }
    builder.finish()
}

fn open(directory: &Path) -> Journal {
    let mut journal = Journal::open(directory, &LogOptions::default(), Arc::default()).unwrap();
    journal.begin(START);
    journal
}

/// The terms and indexes that are there, and what is wrong.
fn read(directory: &Path) -> (Vec<(u64, u64)>, Option<String>) {
    let mut replay = Replay::new(START);
    let read = open(directory).read(START, &mut replay);
    let ids = replay.entries.iter().map(|entry| (entry.log_id.leader_id.term, entry.log_id.index));
    (ids.collect(), read.err().map(|error| error.to_string()))
}

/// Entries 7 to 11 in three records, of which one is a truncation.
fn written() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path());
    journal.append(&blocks(1, 7..11, 60_000)).unwrap();
    journal.truncate(9).unwrap();
    journal.append(&blocks(2, 9..12, 10)).unwrap();
    directory
}

#[test]
fn records_are_read_in_order() {
    let directory = written();
    let found = [(1, 7), (1, 8), (2, 9), (2, 10), (2, 11)];
    assert_eq!(read(directory.path()), (found.to_vec(), None));
    // Writing resumes at the end.
    let (mut journal, mut replay) = (open(directory.path()), Replay::new(START));
    journal.read(START, &mut replay).unwrap();
    assert_eq!((replay.next(), replay.committed), (12, Some(log_id(1, 5))));
    assert!(replay.entries[1] == entry(1, 8, 60_000), "the same entry");
    journal.append(&blocks(2, 12..13, 10)).unwrap();
    assert_eq!(read(directory.path()).0.last(), Some(&(2, 12)));
}

#[test]
fn a_torn_record_is_ignored_and_overwritten() {
    let directory = written();
    let (path, mut journal) = (directory.path().join(NAME), open(directory.path()));
    journal.read(START, &mut Replay::new(START)).unwrap();
    let at = journal.at as usize;
    journal.append(&blocks(2, 12..14, 3_000)).unwrap();
    let whole = fs::read(&path).unwrap();
    // Any of its sectors may have reached the disk, and others not.
    for lost in (at..journal.at as usize).step_by(SECTOR) {
        let mut torn = whole.clone();
        torn[lost..lost + SECTOR].fill(0);
        fs::write(&path, &torn).unwrap();
        let (found, wrong) = read(directory.path());
        assert_eq!((found.len(), wrong), (5, None), "without the sector at {lost}");
        let mut journal = open(directory.path());
        journal.read(START, &mut Replay::new(START)).unwrap();
        journal.append(&blocks(3, 12..13, 10)).unwrap();
        assert_eq!(read(directory.path()).0[5..], [(3, 12)]);
    }
}

#[test]
fn a_damaged_durable_record_is_reported_with_its_location() {
    let directory = written();
    let path = directory.path().join(NAME);
    let sound = fs::read(&path).unwrap();
    let second = sound.windows(6).position(|bytes| bytes == b"SKLJ\x01\x01").unwrap();
    for (at, left) in [(0, 0), (20, 0), (70_000, 0), (second + 3, 4), (second + 40, 4)] {
        let mut damaged = sound.clone();
        damaged[at] ^= 1;
        fs::write(&path, damaged).unwrap();
        let (found, wrong) = read(directory.path());
        let (wrong, place) = (wrong.unwrap(), if left == 0 { 0 } else { second });
        assert_eq!(found.len(), left, "byte {at}");
        assert!(wrong.contains(&format!("journal is corrupt at byte {place}:")), "byte {at}: {wrong}");
        assert!(wrong.contains("acknowledged entries are lost"), "{wrong}");
    }
}

#[test]
fn leftovers_of_an_earlier_journal_are_ignored() {
    let directory = written();
    let mut journal = open(directory.path());
    let other = JournalStart::new(7);
    assert_ne!(other.salt, START.salt);
    journal.begin(other);
    journal.append(&blocks(5, 7..8, 10)).unwrap();
    let mut replay = Replay::new(other);
    journal.read(other, &mut replay).unwrap();
    assert_eq!(replay.entries, [entry(5, 7, 10)]);
    assert_eq!(fs::metadata(directory.path().join(NAME)).unwrap().len(), journal.length, "the same file");
}

/// An entry may hold arbitrary data, including what looks like a record of a later version.
#[test]
fn entry_content_is_never_mistaken_for_a_record() {
    let directory = written();
    let (path, mut journal) = (directory.path().join(NAME), open(directory.path()));
    journal.read(START, &mut Replay::new(START)).unwrap();
    let (mut forged, mut bytes) = (Vec::new(), fs::read(&path).unwrap());
    record::encode_truncation(8, u64::from_le_bytes(*b"whatever"), journal.records + 1, &mut forged);
    forged[4] = record::FORMAT_VERSION + 1;
    record::fix_checksums(&mut forged);
    for at in [journal.at as usize, journal.at as usize + SECTOR] {
        bytes[at..at + SECTOR].copy_from_slice(&forged);
    }
    fs::write(&path, bytes).unwrap();
    let (found, wrong) = read(directory.path());
    assert_eq!((found.len(), wrong), (5, None));
}

/// After a failed fdatasync, the page cache may hold unwritten data, and the next sync may report success.
#[test]
fn a_start_writes_the_last_record_again() {
    let directory = written();
    let path = directory.path().join(NAME);
    let sound = fs::read(&path).unwrap();
    let mut journal = open(directory.path());
    journal.read(START, &mut Replay::new(START)).unwrap();
    File::options().write(true).open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    journal.write_last_again().unwrap();
    assert!(fs::metadata(&path).unwrap().modified().unwrap() > SystemTime::UNIX_EPOCH);
    assert!(fs::read(&path).unwrap() == sound, "the same bytes");
}

#[test]
fn every_flipped_bit_of_a_record_is_found() {
    let mut record = Vec::new();
    record::encode_blocks(&blocks(1, 7..9, 20), 3, 4, &mut record);
    let read = |bytes: &[u8]| {
        let header = Header::decode(bytes, 3)?;
        header.change(bytes).map(|_| (header.number, header.sectors_bytes()))
    };
    assert_eq!(read(&record), Ok((4, record.len())));
    let used = record.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    for bit in 0..used * 8 {
        let mut flipped = record.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        read(&flipped).unwrap_err();
    }
}

/// Version 1 must stay readable, so this file never changes. A new version gets its own file.
const GOLDEN: &[u8] = include_bytes!("../../golden/journal-v1.bin");

#[test]
fn the_golden_journal_of_version_1_can_be_read() {
    let (mut written, mut record, mut builder) =
        (Vec::new(), Vec::new(), BlockBuilder::new(Some(log_id(1, 5))));
    for index in 7..10 {
        let mut entry = entry(1, index, 0);
        let mut bytes = format!("1:{index}:").into_bytes();
        bytes.resize(20, index as u8);
        entry.payload = EntryPayload::Normal(EntryData::from_bytes(bytes.into()));
        builder.push(&entry).unwrap();
    }
    record::encode_blocks(&builder.finish(), START.salt, 0, &mut record);
    written.extend_from_slice(&record);
    record::encode_truncation(8, START.salt, 1, &mut record);
    written.extend_from_slice(&record);
    assert!(written == GOLDEN, "and version 1 is still what is written");
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(NAME), GOLDEN).unwrap();
    assert_eq!(read(directory.path()), (vec![(1, 7)], None));
}
