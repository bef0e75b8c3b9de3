//! A section of the index: in memory while it grows, then a file that is read in place.
//!
//! ```text
//!  0  4  "SKHX"
//!  4  1  format version: 1
//!  5  1  number of key bits that select the bucket
//!  6  2  0
//!  8  8  revision of its first event, 16 8 of its last one
//! 24  8  index of its first log entry
//! 32  4  CRC-32 of the bytes before
//! 36  …  for each bucket, and for the end: where it begins, from the start of the file (4 bytes)
//!     …  the buckets: CRC-32 of its number (4 bytes) and the rest; then, for each key, in order: the key (8 bytes), how many
//!        places, and each place: its revision and its index, less those of the place before (at first, less the section's)
//! ```
//!
//! Numbers are little-endian; counts and places are varints.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, BufMut as _};
use prost::encoding::{decode_varint, encode_varint};
use sandkeeper_control_log::storage::files::{failed, private_file};
use sandkeeper_control_log::storage::{StorageError, describe};
use sandkeeper_statemachine::{Revision, SandboxId, SandboxName};

use super::key::Key;
use super::{Place, SECTION_EVENTS};
use crate::history::AppliedEntry;

const MAGIC: [u8; 4] = *b"SKHX";
const FORMAT_VERSION: u8 = 1;
const HEAD_BYTES: usize = 36;
/// The approximate number of positions per bucket: a few hundred bytes, read at once.
const BUCKET_PLACES: usize = 64;
/// The most key bits that select a bucket. A section needs far fewer.
const MAX_BITS: u8 = 24;
/// The largest bucket: one that holds all positions of a section.
const MAX_BUCKET_BYTES: u32 = 16 << 20;

/// Why a section can't be used.
#[derive(Debug, thiserror::Error)]
pub enum SectionError {
    /// The section is damaged, and will be rebuilt.
    #[error("{0}")]
    Damaged(String),
    /// An I/O error.
    #[error("{}", describe(.0))]
    Fault(StorageError),
}

impl From<StorageError> for SectionError {
    fn from(fault: StorageError) -> Self {
        Self::Fault(fault)
    }
}

fn damaged(what: impl Into<String>) -> SectionError {
    SectionError::Damaged(what.into())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    key: Key,
    /// Relative to the section's first revision.
    revision: u32,
    index: u32,
}

/// A section that grows.
#[derive(Clone)]
pub(super) struct OpenSection {
    from: Revision,
    next: Revision,
    first_index: u64,
    entries: Vec<Entry>,
}

impl OpenSection {
    /// Creates an empty section that starts at `first`.
    pub(super) fn new(first: &AppliedEntry) -> Self {
        let from = first.first_revision;
        Self { from, next: from, first_index: first.index, entries: Vec::new() }
    }

    pub(super) fn from(&self) -> Revision {
        self.from
    }

    /// The revision that comes next.
    pub(super) fn next(&self) -> Revision {
        self.next
    }

    pub(super) fn covers(&self, revision: Revision) -> bool {
        (self.from..self.next).contains(&revision)
    }

    /// Whether the section has enough events, or `index` would overflow its 32-bit offsets.
    pub(super) fn is_full(&self, index: u64) -> bool {
        self.next - self.from >= SECTION_EVENTS || index - self.first_index > u64::from(u32::MAX)
    }

    /// Adds the events of the next entry, starting at the next revision.
    pub(super) fn add(&mut self, applied: &AppliedEntry) {
        let index = (applied.index - self.first_index) as u32;
        // Events about one sandbox follow one another.
        let mut last: Option<(&(SandboxId, SandboxName), [Key; 3])> = None;
        for (revision, event) in (applied.first_revision..).zip(&applied.entry.events) {
            if revision < self.next {
                continue;
            }
            let subject = &event.header.subject;
            last = subject.sandbox.as_ref().map(|sandbox| match last {
                Some((known, keys)) if known == sandbox => (known, keys),
                _ => (sandbox, Key::of_sandbox(sandbox)),
            });
            let revision = (revision - self.from) as u32;
            let entry = |key| Entry { key, revision, index };
            if let Some((_, keys)) = last {
                self.entries.extend(keys.map(entry));
            }
            self.entries.extend(subject.agent.as_ref().map(Key::agent).map(entry));
            self.entries.extend(Key::of_volume(event).chain(Key::of_kind(event)).map(entry));
        }
        self.next = applied.last_revision() + 1;
    }

    /// Adds the places of a key up to a revision, newest first.
    pub(super) fn places(&self, key: Key, upto: Revision, out: &mut Vec<Place>) {
        let of_key = self.entries.iter().rev().filter(|entry| entry.key == key);
        let places = of_key.map(|entry| Place {
            revision: self.from + u64::from(entry.revision),
            index: self.first_index + u64::from(entry.index),
        });
        out.extend(places.filter(|place| place.revision <= upto));
    }

    /// Writes the section without an fsync. After a power cut, a damaged file fails its checksums and is rebuilt.
    pub(super) fn write(&self, directory: &Path) -> Result<Section, StorageError> {
        let path = directory.join(format!("section-{:020}", self.from));
        let temporary = path.with_extension("tmp");
        let mut file = private_file()
            .create(true)
            .truncate(true)
            .open(&temporary)
            .map_err(failed("create", &temporary))?;
        let (bits, bytes) = self.encode();
        file.write_all(&bytes).map_err(failed("write", &temporary))?;
        fs::rename(&temporary, &path).map_err(failed("rename a new file to", &path))?;
        let file = File::open(&path).map_err(failed("open", &path))?;
        Ok(Section { path, file, from: self.from, to: self.next - 1, first_index: self.first_index, bits })
    }

    fn encode(&self) -> (u8, Vec<u8>) {
        let mut entries = self.entries.clone();
        // The sort is stable, so the entries of each key stay in revision order.
        entries.sort_by_key(|entry| entry.key);
        let bits = (entries.len() / BUCKET_PLACES).max(1).ilog2() as u8;
        let mut out = Vec::new();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&[FORMAT_VERSION, bits, 0, 0]);
        out.put_u64_le(self.from);
        out.put_u64_le(self.next - 1);
        out.put_u64_le(self.first_index);
        out.put_u32_le(crc32fast::hash(&out));
        let buckets = 1_usize << bits;
        let directory = out.len();
        out.resize(directory + 4 * (buckets + 1), 0);
        let mut rest = &entries[..];
        for bucket in 0..=buckets {
            let begin = out.len();
            out[directory + 4 * bucket..][..4].copy_from_slice(&(begin as u32).to_le_bytes());
            let count = rest.partition_point(|entry| bucket_of(entry.key, bits) <= bucket);
            if bucket < buckets {
                out.put_u32_le(0);
                put_places(&rest[..count], &mut out);
                let crc = checksum(bucket, &out[begin + 4..]);
                out[begin..begin + 4].copy_from_slice(&crc.to_le_bytes());
                rest = &rest[count..];
            }
        }
        (bits, out)
    }
}

fn bucket_of(key: Key, bits: u8) -> usize {
    key.0.checked_shr(64 - u32::from(bits)).unwrap_or(0) as usize
}

fn put_places(entries: &[Entry], out: &mut Vec<u8>) {
    for of_key in entries.chunk_by(|a, b| a.key == b.key) {
        out.put_u64_le(of_key[0].key.0);
        encode_varint(of_key.len() as u64, out);
        let mut revision = 0;
        let mut index = 0;
        for entry in of_key {
            encode_varint(u64::from(entry.revision - revision), out);
            encode_varint(u64::from(entry.index - index), out);
            revision = entry.revision;
            index = entry.index;
        }
    }
}

fn checksum(bucket: usize, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(bucket as u32).to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// A section on the disk. Holds its file open: 16 of them for a million events.
pub(super) struct Section {
    path: PathBuf,
    file: File,
    /// The revision of its first event.
    pub(super) from: Revision,
    /// The revision of its last event.
    pub(super) to: Revision,
    first_index: u64,
    bits: u8,
}

impl Section {
    /// Opens a file and reads its header.
    pub(super) fn open(path: &Path) -> Result<Self, SectionError> {
        let file = File::open(path).map_err(failed("open", path))?;
        let mut head = [0; HEAD_BYTES];
        read_at(&file, path, &mut head, 0)?;
        let u64_at = |at: usize| head[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let crc = u32::from_le_bytes([head[32], head[33], head[34], head[35]]);
        if head[..4] != MAGIC || head[4] != FORMAT_VERSION || crc != crc32fast::hash(&head[..32]) {
            return Err(damaged("its header is not valid for this version"));
        }
        if head[5] > MAX_BITS {
            return Err(damaged("its bucket count is too large"));
        }
        let from = u64_at(8);
        let to = u64_at(16);
        let first_index = u64_at(24);
        Ok(Self { path: path.to_owned(), file, from, to, first_index, bits: head[5] })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The places of a key up to a revision, newest first.
    pub(super) fn places(&self, key: Key, upto: Revision) -> Result<Vec<Place>, SectionError> {
        let bucket = bucket_of(key, self.bits);
        let (_, bytes) = self.bucket(bucket)?;
        let places = self
            .find(Some(key), &bytes[4..])
            .ok_or_else(|| damaged(format!("bucket {bucket} is truncated")))?;
        Ok(places.into_iter().rev().filter(|place| place.revision <= upto).collect())
    }

    /// The offset of a bucket and its verified bytes, including the checksum.
    fn bucket(&self, bucket: usize) -> Result<(u64, Vec<u8>), SectionError> {
        let mut ends = [0; 8];
        read_at(&self.file, &self.path, &mut ends, (HEAD_BYTES + 4 * bucket) as u64)?;
        let begin = (&ends[..4]).get_u32_le();
        let end = (&ends[4..]).get_u32_le();
        let length = end.checked_sub(begin).filter(|length| (4..=MAX_BUCKET_BYTES).contains(length));
        let length = length.ok_or_else(|| damaged(format!("bucket {bucket} has an invalid length")))?;
        let mut bytes = vec![0; length as usize];
        read_at(&self.file, &self.path, &mut bytes, begin.into())?;
        if (&bytes[..4]).get_u32_le() != checksum(bucket, &bytes[4..]) {
            return Err(damaged(format!("the checksum of bucket {bucket} is wrong")));
        }
        Ok((begin.into(), bytes))
    }

    /// Verifies that all buckets are valid and fill the file. Returns the number of positions.
    fn check(&self) -> Result<u64, SectionError> {
        let buckets = 1_u64 << self.bits;
        let mut keys = 0;
        let mut expected = HEAD_BYTES as u64 + 4 * (buckets + 1);
        for bucket in 0..buckets as usize {
            let (begin, bytes) = self.bucket(bucket)?;
            if begin != expected {
                return Err(damaged(format!(
                    "bucket {bucket} begins at {begin}, but the previous bucket ends at {expected}"
                )));
            }
            expected += bytes.len() as u64;
            let found = self
                .find(None, &bytes[4..])
                .ok_or_else(|| damaged(format!("bucket {bucket} is truncated")))?;
            keys += found.len() as u64;
        }
        let length = self.file.metadata().map_err(failed("read the length of", &self.path))?.len();
        if length == expected {
            Ok(keys)
        } else {
            Err(damaged(format!("it has {length} bytes, not {expected}")))
        }
    }

    /// The positions of one key (or all keys) in a bucket, oldest first; `None` if the bucket is truncated.
    fn find(&self, key: Option<Key>, mut bucket: &[u8]) -> Option<Vec<Place>> {
        let mut found = Vec::new();
        while !bucket.is_empty() {
            let this = bucket.try_get_u64_le().ok()?;
            let count = decode_varint(&mut bucket).ok()?;
            let mut revision = self.from;
            let mut index = self.first_index;
            for _ in 0..count {
                revision = decode_varint(&mut bucket).ok()?.checked_add(revision)?;
                index = decode_varint(&mut bucket).ok()?.checked_add(index)?;
                if key.is_none_or(|key| this == key.0) {
                    found.push(Place { revision, index });
                }
            }
        }
        Some(found)
    }
}

/// Verifies a file and returns its number of positions.
pub fn check(path: &Path) -> Result<u64, SectionError> {
    Section::open(path)?.check()
}

/// Fills `bytes`. A short file counts as damaged.
fn read_at(file: &File, path: &Path, bytes: &mut [u8], offset: u64) -> Result<(), SectionError> {
    match file.read_exact_at(bytes, offset) {
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(damaged("it is truncated")),
        read => Ok(read.map_err(failed("read", path))?),
    }
}
