//! Splits entries into blocks and encodes them.

use std::borrow::Cow;

use bytes::BufMut as _;
use openraft::EntryPayload;
use sandkeeper_statemachine::Entry as CoreEntry;

use super::compression::compressed;
use super::{
    CRC, ENTRY_HEADER_BYTES, FLAGS_AT, FORMAT_VERSION, HAS_BASE_REVISION, HAS_COMMITTED, HEADER_BYTES,
    Header, IS_COMPRESSED, Kind, MAGIC, MAX_BODY_BYTES, MAX_ENTRY_BYTES, MAX_VALUE_BYTES, PLAIN_VERSION,
    VERSION_AT, checksum, key_of,
};
use crate::raft_types::{LogEntry, LogId};
use crate::storage::StorageError;

/// A block to be written. The journal stores it uncompressed, because appends wait for that write. Databases store it
/// [packed](Self::packed).
#[derive(Debug, PartialEq, Eq)]
pub(in super::super) struct EncodedBlock {
    pub first: u64,
    pub part: u16,
    pub value: Vec<u8>,
}

impl EncodedBlock {
    pub(in super::super) fn key(&self) -> Vec<u8> {
        key_of(self.first, self.part)
    }

    /// The value with its body compressed, if that is shorter.
    pub(in super::super) fn packed(&self) -> Cow<'_, [u8]> {
        let (header, body) = self.value.split_at(HEADER_BYTES);
        let Some(body) = compressed(body) else { return Cow::Borrowed(&self.value) };
        let mut value = [header, &body].concat();
        value[VERSION_AT] = FORMAT_VERSION;
        value[FLAGS_AT] |= IS_COMPRESSED;
        seal(&mut value);
        Cow::Owned(value)
    }
}

/// Cuts a run of entries into blocks.
pub(in super::super) struct BlockBuilder {
    committed: Option<LogId>,
    blocks: Vec<EncodedBlock>,
    first: u64,
    count: u16,
    base_revision: Option<u64>,
    /// The current block: space for its header, and the entries so far.
    value: Vec<u8>,
}

impl BlockBuilder {
    pub(in super::super) fn new(committed: Option<LogId>) -> Self {
        let value = empty_value();
        Self { committed, blocks: Vec::new(), first: 0, count: 0, base_revision: None, value }
    }

    /// The blocks of entries that follow one another.
    pub(in super::super) fn blocks_of<'a>(
        entries: impl IntoIterator<Item = &'a LogEntry>,
        committed: Option<LogId>,
    ) -> Result<Vec<EncodedBlock>, StorageError> {
        let mut builder = Self::new(committed);
        entries.into_iter().try_for_each(|entry| builder.push(entry))?;
        Ok(builder.finish())
    }

    /// Adds the entry that follows the last one.
    pub(in super::super) fn push(&mut self, entry: &LogEntry) -> Result<(), StorageError> {
        let index = entry.log_id.index;
        let begin = self.value.len();
        self.value.put_u32_le(0);
        let base_revision = encode_entry(entry, &mut self.value);
        let bytes = self.value.len() - begin - 4;
        if bytes > MAX_ENTRY_BYTES + ENTRY_HEADER_BYTES {
            self.value.truncate(begin);
            return Err(StorageError::EntryTooLarge { index, bytes, limit: MAX_ENTRY_BYTES });
        }
        self.value[begin..begin + 4].copy_from_slice(&(bytes as u32).to_le_bytes());
        if self.value.len() > MAX_VALUE_BYTES || self.count == u16::MAX {
            let entry = self.value.split_off(begin);
            self.close();
            if HEADER_BYTES + entry.len() > MAX_VALUE_BYTES {
                self.push_parts(index, base_revision, &entry[4..]);
                return Ok(());
            }
            self.value.extend_from_slice(&entry);
        }
        if self.count == 0 {
            self.first = index;
        }
        self.count += 1;
        self.base_revision = self.base_revision.or(base_revision);
        Ok(())
    }

    /// The blocks, in the order of their keys.
    pub(in super::super) fn finish(mut self) -> Vec<EncodedBlock> {
        self.close();
        self.blocks
    }

    fn close(&mut self) {
        if self.count == 0 {
            return;
        }
        let header = Header {
            kind: Kind::Whole,
            count: self.count,
            first: self.first,
            part: 0,
            committed: self.committed,
            base_revision: self.base_revision,
        };
        self.blocks.push(header.encode(std::mem::replace(&mut self.value, empty_value())));
        self.count = 0;
        self.base_revision = None;
    }

    fn push_parts(&mut self, index: u64, base_revision: Option<u64>, entry: &[u8]) {
        let pieces = entry.chunks(MAX_BODY_BYTES);
        let count = pieces.len() as u16;
        for (part, piece) in (0..).zip(pieces) {
            let committed = self.committed;
            let header = Header { kind: Kind::Part, count, first: index, part, committed, base_revision };
            self.blocks.push(header.encode([&[0; HEADER_BYTES], piece].concat()));
        }
    }
}

/// Reserves the header, and capacity for a full block plus a typical overflowing entry, to avoid reallocation.
fn empty_value() -> Vec<u8> {
    let mut value = Vec::with_capacity(MAX_VALUE_BYTES.next_power_of_two());
    value.resize(HEADER_BYTES, 0);
    value
}

/// Appends an encoded entry to `out`, and returns its base revision if it has one.
fn encode_entry(entry: &LogEntry, out: &mut Vec<u8>) -> Option<u64> {
    out.put_u64_le(entry.log_id.leader_id.term);
    match &entry.payload {
        EntryPayload::Blank => {
            out.put_u8(0);
            None
        }
        EntryPayload::Normal(data) => {
            out.put_u8(1);
            out.extend_from_slice(data.bytes());
            CoreEntry::peek(data.bytes()).map(|head| head.base_revision)
        }
        EntryPayload::Membership(membership) => {
            out.put_u8(2);
            bincode::serde::encode_into_std_write(membership, out, bincode::config::standard())
                .expect("a membership is plain data, and writing to a Vec does not fail");
            None
        }
    }
}

impl Header {
    /// Writes the header into the space reserved before the body.
    fn encode(&self, mut value: Vec<u8>) -> EncodedBlock {
        let committed_flag = if self.committed.is_some() { HAS_COMMITTED } else { 0 };
        let revision_flag = if self.base_revision.is_some() { HAS_BASE_REVISION } else { 0 };
        let mut header = &mut value[..HEADER_BYTES];
        header.put_slice(&MAGIC);
        header.put_u8(PLAIN_VERSION);
        header.put_u8(match self.kind {
            Kind::Whole => 0,
            Kind::Part => 1,
        });
        header.put_u16_le(self.count);
        header.put_u32_le(0);
        header.put_u64_le(self.first);
        header.put_u16_le(self.part);
        header.put_u8(committed_flag | revision_flag);
        header.put_u8(0);
        header.put_u64_le(self.committed.map_or(0, |id| id.leader_id.term));
        header.put_u64_le(self.committed.map_or(0, |id| id.index));
        header.put_u64_le(self.base_revision.unwrap_or(0));
        seal(&mut value);
        EncodedBlock { first: self.first, part: self.part, value }
    }
}

/// Gives a value its checksum.
fn seal(value: &mut [u8]) {
    let crc = checksum(value);
    value[CRC].copy_from_slice(&crc.to_le_bytes());
}
