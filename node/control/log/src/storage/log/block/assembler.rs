//! Assembles entries from blocks in key order.

use bytes::BytesMut;

use super::{Block, BlockError, Header, Kind, decode_entry};
use crate::raft_types::LogEntry;

/// An entry of which some parts have been seen.
struct Parts {
    index: u64,
    count: u16,
    next: u16,
    bytes: BytesMut,
}

/// Assembles entries from blocks.
#[derive(Default)]
pub(in crate::storage::log) struct Assembler {
    parts: Option<Parts>,
}

impl Assembler {
    /// Consumes the next block and yields the entries that it completes. After an error, resumes at the next whole
    /// entry.
    pub(in crate::storage::log) fn take(
        &mut self,
        key: &[u8],
        value: &[u8],
        each: &mut dyn FnMut(LogEntry),
    ) -> Result<Header, BlockError> {
        let before = self.parts.take();
        let block = Block::decode(key, value)?;
        let header = &block.header;
        // The entry that this block may belong to: a new one, or the unfinished one if this is its next part.
        let follows = before.as_ref().map_or((header.part == 0).then_some(header.first), |parts| {
            (parts.next == header.part && parts.count == header.count).then_some(parts.index)
        });
        if follows != Some(header.first) {
            return Err(BlockError::Corrupt("the preceding parts are missing".to_owned()));
        }
        if header.kind == Kind::Whole {
            block.entries()?.into_iter().for_each(each);
            return Ok(block.header);
        }
        let mut bytes = before.map_or_else(BytesMut::new, |parts| parts.bytes);
        bytes.extend_from_slice(block.body());
        if header.part + 1 == header.count {
            each(decode_entry(header.first, bytes.freeze())?);
        } else {
            self.parts =
                Some(Parts { index: header.first, count: header.count, next: header.part + 1, bytes });
        }
        Ok(block.header)
    }

    /// The index of an entry whose last parts are missing.
    pub(in crate::storage::log) fn unfinished(&self) -> Option<u64> {
        self.parts.as_ref().map(|parts| parts.index)
    }
}
