//! The format of journal records. Each describes a change to the newest database and starts at a sector boundary. All
//! numbers are little-endian:
//!
//! ```text
//!  0  4  "SKLJ"
//!  4  1  format version: 1
//!  5  1  kind: 0 blocks, 1 a truncation
//!  6  2  0
//!  8  8  the salt of the journal that it belongs to
//! 16  8  its number in there, from 0
//! 24  4  length of the body
//! 28  4  CRC-32 of the body
//! 32  4  CRC-32 of all before
//! 36  …  blocks: for each 4 bytes length and the block; a truncation: the index of the first entry that goes (8)
//!     …  zeros up to the next sector
//! ```
//!
//! The header has its own checksum. A valid header proves that the previous record was durable, even if its own body is
//! damaged.

use bytes::BufMut as _;

use super::super::block::{self, EncodedBlock};

/// The unit of atomic disk writes.
pub(in super::super) const SECTOR: usize = 512;
pub(super) const HEADER_BYTES: usize = 36;

const MAGIC: [u8; 4] = *b"SKLJ";
pub(super) const FORMAT_VERSION: u8 = 1;
const CRC_AT: usize = HEADER_BYTES - 4;
const BLOCKS: u8 = 0;
const TRUNCATION: u8 = 1;

/// Why bytes are not a record.
#[derive(Debug, PartialEq, Eq)]
pub(in super::super) enum RecordError {
    /// A later version of this program wrote it.
    Newer(u8),
    /// It is corrupt, or was never written.
    Damaged(String),
}

impl From<&str> for RecordError {
    fn from(what: &str) -> Self {
        Self::Damaged(what.to_owned())
    }
}

/// The header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) struct Header {
    kind: u8,
    pub number: u64,
    length: u32,
    checksum: u32,
}

/// What was done to the newest database.
#[derive(Debug, PartialEq, Eq)]
pub(in super::super) enum Change<'a> {
    /// These blocks were added: the value of each.
    Blocks(Vec<&'a [u8]>),
    /// The entries from this index on were removed.
    Truncation(u64),
}

/// Replaces the content of `out` with a record of these blocks, padded to whole sectors.
pub(in super::super) fn encode_blocks(blocks: &[EncodedBlock], salt: u64, number: u64, out: &mut Vec<u8>) {
    begin(out);
    for block in blocks {
        out.put_u32_le(block.value.len() as u32);
        out.extend_from_slice(&block.value);
    }
    finish(BLOCKS, salt, number, out);
}

/// Replaces the content of `out` with the record of a truncation, padded to whole sectors.
pub(in super::super) fn encode_truncation(from: u64, salt: u64, number: u64, out: &mut Vec<u8>) {
    begin(out);
    out.put_u64_le(from);
    finish(TRUNCATION, salt, number, out);
}

fn begin(out: &mut Vec<u8>) {
    out.clear();
    out.resize(HEADER_BYTES, 0);
}

fn finish(kind: u8, salt: u64, number: u64, out: &mut Vec<u8>) {
    let body = &out[HEADER_BYTES..];
    let length = body.len() as u32;
    let checksum = crc32fast::hash(body);
    let mut header = &mut out[..HEADER_BYTES];
    header.put_slice(&MAGIC);
    header.put_slice(&[FORMAT_VERSION, kind, 0, 0]);
    header.put_u64_le(salt);
    header.put_u64_le(number);
    header.put_u32_le(length);
    header.put_u32_le(checksum);
    let crc = crc32fast::hash(&out[..CRC_AT]);
    out[CRC_AT..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    out.resize(out.len().next_multiple_of(SECTOR), 0);
}

impl Header {
    /// Reads the header that a sector begins with, if it is one of the journal with this salt.
    pub(in super::super) fn decode(sector: &[u8], salt: u64) -> Result<Self, RecordError> {
        let header = sector.first_chunk::<HEADER_BYTES>().ok_or("it is truncated")?;
        if header[..4] != MAGIC {
            return Err("it does not begin with the magic bytes of a record".into());
        }
        let u32_at = |at: usize| header[at..].first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
        let u64_at = |at: usize| header[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        // Check the checksum and salt before the version; later versions keep their offsets. Leftovers of an earlier
        // journal may be arbitrary user data, and must not look like a newer version.
        if u32_at(CRC_AT) != crc32fast::hash(&header[..CRC_AT]) {
            return Err("the checksum of its header is wrong".into());
        }
        if u64_at(8) != salt {
            return Err("the record belongs to an earlier journal".into());
        }
        if header[4] > FORMAT_VERSION {
            return Err(RecordError::Newer(header[4]));
        }
        Ok(Self { kind: header[5], number: u64_at(16), length: u32_at(24), checksum: u32_at(28) })
    }

    /// Where the body ends, counted from the beginning of the record.
    pub(super) fn end(&self) -> usize {
        HEADER_BYTES + self.length as usize
    }

    /// How many bytes the record takes, with the rest of its last sector.
    pub(super) fn sectors_bytes(&self) -> usize {
        self.end().next_multiple_of(SECTOR)
    }

    /// Decodes the body of `record`, which includes the header.
    pub(in super::super) fn change<'a>(&self, record: &'a [u8]) -> Result<Change<'a>, RecordError> {
        let body = record.get(HEADER_BYTES..self.end()).ok_or("its body is truncated")?;
        if crc32fast::hash(body) != self.checksum {
            return Err("the checksum of its body is wrong".into());
        }
        match self.kind {
            BLOCKS => blocks(body).map(Change::Blocks),
            TRUNCATION => {
                let from = body.try_into().map_err(|_| "a truncation record must have 8 bytes")?;
                Ok(Change::Truncation(u64::from_le_bytes(from)))
            }
            kind => Err(RecordError::Damaged(format!("it has unknown kind {kind}"))),
        }
    }
}

fn blocks(mut body: &[u8]) -> Result<Vec<&[u8]>, RecordError> {
    let mut blocks = Vec::new();
    while !body.is_empty() {
        let (length, rest) = body.split_first_chunk().ok_or("a block's length is truncated")?;
        let length = u32::from_le_bytes(*length) as usize;
        if length > block::MAX_VALUE_BYTES {
            return Err("a block exceeds the maximum length".into());
        }
        let (value, rest) = rest.split_at_checked(length).ok_or("a block is truncated")?;
        blocks.push(value);
        body = rest;
    }
    Ok(blocks)
}

/// Fixes both checksums, so that a fuzzer gets past them.
#[cfg(test)]
pub(in super::super) fn fix_checksums(record: &mut [u8]) {
    let Some((header, body)) = record.split_first_chunk_mut::<HEADER_BYTES>() else { return };
    let length = u32::from_le_bytes([header[24], header[25], header[26], header[27]]) as usize;
    let checksum = crc32fast::hash(&body[..length.min(body.len())]);
    header[28..32].copy_from_slice(&checksum.to_le_bytes());
    let crc = crc32fast::hash(&header[..CRC_AT]);
    header[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
}
