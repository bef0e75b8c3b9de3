//! The file offsets of a sealed database's blocks, for reading a few blocks without opening it. Opening takes sled 30
//! to 130 ms and 5 MiB of memory.
//!
//! sled stores each value contiguously and unchanged, so the offsets are found by scanning the file. A match must have
//! a valid checksum and equal the block that sled returns for its key. The `places` file in the database's directory is
//! derived data, and may be missing or wrong. A block that is not at its offset is read through sled, and the file is
//! rebuilt. It covers only committed entries, which are never truncated or rewritten.
//!
//! ```text
//!  0  4  "SKLP"
//!  4  1  format version: 1
//!  5  3  0
//!  8  …  for each block, in the order of the keys, 24 bytes: index of its first entry (8), number of the part (2), 0 (2),
//!        where it begins in `db` (8), its length (4); little-endian
//! ```

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::{BufMut as _, BytesMut};

use crate::raft_types::LogEntry;
use crate::storage::StorageError;
use crate::storage::files::{failed, sync_directory, write_atomically};
use crate::storage::log::block::{self, Block, Kind, MAX_VALUE_BYTES};
use crate::storage::log::database::{Database, Want};

const NAME: &str = "places";
const MAGIC: [u8; 8] = *b"SKLP\x01\0\0\0";
const RECORD_BYTES: usize = 24;
/// The bytes scanned at a time.
const PIECE_BYTES: usize = 4 << 20;

/// The position of one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage::log) struct Place {
    first: u64,
    part: u16,
    offset: u64,
    length: u32,
}

/// Whether a database's directory has a `places` file.
pub(in crate::storage::log) fn exist(dir: &Path) -> bool {
    dir.join(NAME).exists()
}

/// Removes the `places` file durably.
pub(in crate::storage::log) fn remove(dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(NAME);
    if path.exists() {
        fs::remove_file(&path).map_err(failed("remove", &path))?;
        sync_directory(dir)?;
    }
    Ok(())
}

/// Finds the places of all blocks of a database.
pub(in crate::storage::log) fn find(database: &Database, dir: &Path) -> Result<Vec<Place>, StorageError> {
    let mut blocks = HashMap::new();
    database.for_each_block(|key, value| {
        blocks.insert(
            key.to_vec(),
            Wanted { length: value.len(), checksum: block::recorded_checksum(value), offset: None },
        );
    })?;
    let data = dir.join("db");
    let mut file = File::open(&data).map_err(failed("open", &data))?;
    let mut piece = Vec::new();
    let mut begins = 0;
    loop {
        let read = Read::by_ref(&mut file).take(PIECE_BYTES as u64).read_to_end(&mut piece);
        if read.map_err(failed("read", &data))? == 0 {
            break;
        }
        scan_piece(&piece, begins, &mut blocks);
        // A block may span two pieces.
        let scanned = piece.len().saturating_sub(MAX_VALUE_BYTES);
        piece.drain(..scanned);
        begins += scanned as u64;
    }
    let mut places: Vec<Place> = blocks
        .into_iter()
        .filter_map(|(key, Wanted { length, offset, .. })| {
            let block::Key { index: first, part } = block::parse_key(&key)?;
            Some(Place { first, part, offset: offset?, length: length as u32 })
        })
        .collect();
    places.sort_unstable_by_key(|place| (place.first, place.part));
    Ok(places)
}

/// A block to be found in sled's file.
struct Wanted {
    length: usize,
    checksum: u32,
    /// `None` until it is found.
    offset: Option<u64>,
}

/// Notes the places of the blocks in a piece of the file that begins at `begins`.
fn scan_piece(piece: &[u8], begins: u64, blocks: &mut HashMap<Vec<u8>, Wanted>) {
    let mut at = 0;
    while let Some(found) = piece[at..].iter().position(|byte| *byte == block::MAGIC[0]) {
        at += found;
        if let Some(key) = block::key_in(&piece[at..])
            && let Some(Wanted { length, checksum, offset }) = blocks.get_mut(&key)
            && let Some(bytes) = piece.get(at..at + *length)
            && block::recorded_checksum(bytes) == *checksum
            && block::decode_header(&key, bytes).is_ok()
        {
            *offset = Some(begins + at as u64);
            at += *length;
        } else {
            at += 1;
        }
    }
}

/// Writes the `places` file.
pub(in crate::storage::log) fn write(dir: &Path, places: &[Place]) -> Result<(), StorageError> {
    let mut bytes = MAGIC.to_vec();
    for place in places {
        bytes.put_u64_le(place.first);
        bytes.put_u16_le(place.part);
        bytes.put_u16_le(0);
        bytes.put_u64_le(place.offset);
        bytes.put_u32_le(place.length);
    }
    write_atomically(&dir.join(NAME), &bytes)
}

/// The places of one database, open for reading.
pub(in crate::storage::log) struct Places {
    records: File,
    data: File,
    count: u64,
}

impl Places {
    /// `None` if there are none.
    pub(in crate::storage::log) fn open(dir: &Path) -> Option<Self> {
        let places = File::open(dir.join(NAME)).ok()?;
        let data = File::open(dir.join("db")).ok()?;
        let mut magic = [0; MAGIC.len()];
        places.read_exact_at(&mut magic, 0).ok()?;
        let count = (places.metadata().ok()?.len() - MAGIC.len() as u64) / RECORD_BYTES as u64;
        (magic == MAGIC).then_some(Self { records: places, data, count })
    }

    /// Verifies that every block is at its recorded position, and returns their number.
    ///
    /// # Errors
    /// Returns the first problem.
    pub(in crate::storage::log) fn check(dir: &Path) -> io::Result<u64> {
        let places =
            Self::open(dir).ok_or_else(|| io::Error::other("it is unreadable or has an invalid header"))?;
        let length = places.records.metadata()?.len();
        if length != (MAGIC.len() + RECORD_BYTES * places.count as usize) as u64 {
            return Err(io::Error::other(format!("it is truncated at {length} bytes")));
        }
        let mut before = None;
        for at in 0..places.count {
            let block =
                places.block(at).map_err(|error| io::Error::other(format!("record {at}: {error}")))?;
            let key = Some((block.header.first, block.header.part));
            if key <= before {
                return Err(io::Error::other(format!("record {at} is out of order")));
            }
            before = key;
        }
        Ok(places.count)
    }

    /// Reads the requested entries as far as the positions cover them. The caller reads the rest through sled.
    ///
    /// # Errors
    /// If a block is not where it should be.
    pub(in crate::storage::log) fn read(&self, want: &mut Want, out: &mut Vec<LogEntry>) -> io::Result<()> {
        let Some(mut at) = self.at_or_before(want.next)? else { return Ok(()) };
        while at < self.count && !want.is_satisfied() {
            let block = self.block(at)?;
            if block.header.first > want.next || block.last() < want.next {
                return Ok(());
            }
            let (entries, next) = match block.header.kind {
                Kind::Whole => (block.entries().map_err(wrong)?, at + 1),
                Kind::Part => (vec![self.in_parts(at, &block)?], at + u64::from(block.header.count)),
            };
            for entry in entries {
                if entry.log_id.index >= want.next && !want.is_satisfied() {
                    want.take(entry, out).map_err(wrong)?;
                }
            }
            at = next;
        }
        Ok(())
    }

    fn in_parts(&self, at: u64, head: &Block) -> io::Result<LogEntry> {
        let mut bytes = BytesMut::new();
        for part in 0..head.header.count {
            let piece = self.block(at + u64::from(part))?;
            let belongs = piece.header.kind == Kind::Part
                && (piece.header.first, piece.header.part) == (head.header.first, part);
            if !belongs {
                return Err(wrong("a different block is at that position"));
            }
            bytes.extend_from_slice(piece.body());
        }
        block::decode_entry(head.header.first, bytes.freeze()).map_err(wrong)
    }

    /// The last block that starts at or before an entry and is not a continuation part.
    fn at_or_before(&self, index: u64) -> io::Result<Option<u64>> {
        let mut low = 0;
        let mut high = self.count;
        while low < high {
            let middle = low + (high - low) / 2;
            let place = self.place(middle)?;
            if (place.first, place.part) <= (index, 0) { low = middle + 1 } else { high = middle }
        }
        Ok(low.checked_sub(1))
    }

    fn place(&self, at: u64) -> io::Result<Place> {
        let mut record = [0; RECORD_BYTES];
        self.records.read_exact_at(&mut record, MAGIC.len() as u64 + at * RECORD_BYTES as u64)?;
        let u64_at = |at: usize| record[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        Ok(Place {
            first: u64_at(0),
            part: u16::from_le_bytes([record[8], record[9]]),
            offset: u64_at(12),
            length: u32::from_le_bytes([record[20], record[21], record[22], record[23]]),
        })
    }

    fn block(&self, at: u64) -> io::Result<Block> {
        if at >= self.count {
            return Err(wrong("the places file ends before this block"));
        }
        let place = self.place(at)?;
        if place.length as usize > MAX_VALUE_BYTES {
            return Err(wrong("the block exceeds the maximum length"));
        }
        let mut value = vec![0; place.length as usize];
        self.data.read_exact_at(&mut value, place.offset)?;
        Block::decode(&block::key_of(place.first, place.part), &value).map_err(wrong)
    }
}

fn wrong(what: impl std::fmt::Debug) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Format 1 as stored on disk. It never changes; a new format gets its own golden value.
    const GOLDEN_1: [u8; 56] = *b"SKLP\x01\0\0\0\
        \x07\0\0\0\0\0\0\0\0\0\0\0\x00\x10\0\0\0\0\0\0\x2c\x01\0\0\
        \x08\0\0\0\0\0\0\0\x02\0\0\0\x2c\x11\0\0\x01\0\0\0\xc0\x5d\0\0";

    #[test]
    fn format_1_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let places = [
            Place { first: 7, part: 0, offset: 0x1000, length: 300 },
            Place { first: 8, part: 2, offset: 0x1_0000_112c, length: 24_000 },
        ];
        write(dir.path(), &places).unwrap();
        assert_eq!(fs::read(dir.path().join(NAME)).unwrap(), GOLDEN_1);
        File::create(dir.path().join("db")).unwrap();
        let read = Places::open(dir.path()).unwrap();
        let found = [read.place(0).unwrap(), read.place(1).unwrap()];
        assert_eq!((read.count, found), (2, places));
    }

    #[test]
    fn places_in_another_format_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut newer = GOLDEN_1;
        newer[4] = 2;
        fs::write(dir.path().join(NAME), newer).unwrap();
        File::create(dir.path().join("db")).unwrap();
        assert!(Places::open(dir.path()).is_none());
    }
}
