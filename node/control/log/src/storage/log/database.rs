//! One of the databases that the log is made of: the blocks from its first index up to the next database's.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use sled::IVec;

use super::block::{self, Block, BlockError, EncodedBlock, Header, Kind};
use super::options::Hooks;
use super::sled_directory::SledDirectory;
use super::stats::Counters;
use crate::raft_types::{LogEntry, LogId};
use crate::storage::StorageError;

/// sled splits a page that has more keys than this.
const PAGE_KEYS: usize = 16;

/// The end of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct End {
    /// The id of its last entry.
    pub last: LogId,
    /// The last log id known to be committed when the database's last block was written.
    pub committed: Option<LogId>,
}

/// A read request: the entries from `next` to before `end`, until `left` is used up.
pub(super) struct Want {
    pub next: u64,
    pub end: u64,
    /// Bytes, by [`block::weight`]. The entry that exceeds it is the last one.
    pub left: usize,
    /// The term of the entry before `next`, if that was read.
    pub term: u64,
}

impl Want {
    pub(super) fn new(range: Range<u64>, max_bytes: usize) -> Self {
        Self { next: range.start, end: range.end, left: max_bytes.max(1), term: 0 }
    }

    pub(super) fn is_satisfied(&self) -> bool {
        self.next >= self.end || self.left == 0
    }

    /// Adds the next entry. Terms never decrease along a log, so a decrease means that a truncation was lost.
    pub(super) fn take(&mut self, entry: LogEntry, out: &mut Vec<LogEntry>) -> Result<(), BlockError> {
        let index = entry.log_id.index;
        let term = entry.log_id.leader_id.term;
        if term < self.term {
            let before = self.term;
            return Err(BlockError::Corrupt(format!(
                "entry {index} has term {term}, but the previous entry has term {before}"
            )));
        }
        self.next = index + 1;
        self.term = term;
        self.left = self.left.saturating_sub(block::weight(&entry));
        out.push(entry);
        Ok(())
    }
}

/// An open database of log blocks.
pub(super) struct Database {
    directory: SledDirectory,
    first: u64,
}

impl Database {
    /// Opens the database in `dir`, or creates it. Its entries begin with `first`.
    pub(super) fn open(
        dir: &Path,
        first: u64,
        hooks: Hooks,
        counters: Arc<Counters>,
    ) -> Result<Self, StorageError> {
        let directory = SledDirectory::open(dir, hooks, counters)?;
        Ok(Self { directory, first })
    }

    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// Reserves the keys of blocks that are about to be appended. sled rewrites a page with all its values when it
    /// splits, which happens every eighth new key. Splitting pages of empty values is nearly free, so each block is
    /// written once instead of three times (decision 041). Readers never reach a key that is still empty.
    pub(super) fn reserve(&self, blocks: &[EncodedBlock]) -> Result<(), StorageError> {
        if blocks.len() <= PAGE_KEYS {
            return Ok(());
        }
        blocks.iter().try_for_each(|block| self.directory.insert(&block.key(), &[]))
    }

    /// Returns the number of bytes stored.
    pub(super) fn insert(&self, block: &EncodedBlock) -> Result<usize, StorageError> {
        let value = block.packed();
        self.directory.insert(&block.key(), &value).map(|()| value.len())
    }

    /// See [`SledDirectory::flush`].
    pub(super) fn flush(&self) -> Result<(), StorageError> {
        self.directory.flush()
    }

    /// Makes what was inserted and removed durable.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        self.directory.sync()
    }

    /// An error about this database.
    pub(super) fn corrupt(&self, key: impl Into<String>, what: impl Into<String>) -> StorageError {
        self.directory.corrupt(key, what)
    }

    /// Where it ends; `None` if it is empty. Also checks that it begins where its name says.
    pub(super) fn end(&self) -> Result<Option<End>, StorageError> {
        let Some((key, value)) = self.last_block()? else { return Ok(None) };
        let first = self.directory.with_db(|db| db.first().map_err(|e| self.directory.failed("read", e)))?;
        if let Some((key, _)) = first
            && key != block::head_key(self.first)
        {
            let found = block::display_key(&key);
            return Err(self.corrupt(
                found,
                format!("the database begins with this key, but its name indicates {}", self.first),
            ));
        }
        let last = self.decode(&key, &value)?;
        let header = &last.header;
        let id = match header.kind {
            Kind::Whole => {
                let entries = last.entries().map_err(|e| self.unreadable(&key, e))?;
                entries.last().map(|entry| entry.log_id)
            }
            // The last part lacks the term, which is at the beginning of the entry.
            Kind::Part if header.part + 1 == header.count => {
                let mut out = Vec::new();
                let next = header.first;
                self.read(&mut Want::new(next..next + 1, usize::MAX), &mut out)?;
                out.last().map(|entry| entry.log_id)
            }
            Kind::Part => None,
        };
        match id {
            Some(last) => Ok(Some(End { last, committed: header.committed })),
            None => Err(self.corrupt(block::display_key(&key), "the following parts are missing")),
        }
    }

    /// The index of a last entry that is not complete.
    pub(super) fn unfinished_entry(&self) -> Result<Option<u64>, StorageError> {
        let Some((key, value)) = self.last_block()? else { return Ok(None) };
        let header = self.decode_header(&key, &value)?;
        let whole = header.kind == Kind::Whole || header.part + 1 == header.count;
        Ok((!whole).then_some(header.first))
    }

    /// Removes the parts of a last entry whose write a crash interrupted. It was never acknowledged.
    pub(super) fn remove_unfinished(&self, index: u64) -> Result<(), StorageError> {
        self.remove_from(index)?;
        self.sync()
    }

    /// Reads the requested entries that this database has.
    pub(super) fn read(&self, want: &mut Want, out: &mut Vec<LogEntry>) -> Result<(), StorageError> {
        self.directory.with_db(|db| self.read_from(db, want, out))
    }

    fn read_from(&self, db: &sled::Db, want: &mut Want, out: &mut Vec<LogEntry>) -> Result<(), StorageError> {
        // The first wanted entry may be in the middle of a block.
        let start = self
            .key_at_or_before(db, want.next)?
            .unwrap_or_else(|| block::head_key(want.next).as_slice().into());
        let mut parts: Option<Parts> = None;
        let mut expected = None;
        for item in db.range(start..) {
            let (key, value) = item.map_err(|e| self.directory.failed("read", e))?;
            if want.is_satisfied() {
                return Ok(());
            }
            let block = self.decode(&key, &value)?;
            let header = &block.header;
            if header.first >= want.end {
                break;
            }
            if block.last() < want.next {
                expected = Some(block.last() + 1);
                continue;
            }
            match (header.kind, &mut parts) {
                (Kind::Whole, None) => self.check_follows(&key, expected, header)?,
                (Kind::Part, None) if header.part == 0 => {
                    self.check_follows(&key, expected, header)?;
                    parts = Some(Parts { count: header.count, next: 0, bytes: BytesMut::new() });
                }
                (Kind::Part, Some(parts)) if header.part == parts.next && header.count == parts.count => {}
                _ => return Err(self.corrupt(block::display_key(&key), "the preceding parts are missing")),
            }
            expected = Some(block.last() + 1);
            if let Some(mut collected) = parts.take() {
                collected.bytes.extend_from_slice(block.body());
                collected.next += 1;
                if collected.next < collected.count {
                    parts = Some(collected);
                } else {
                    let entry = block::decode_entry(header.first, collected.bytes.freeze());
                    let taken = entry.and_then(|entry| want.take(entry, out));
                    taken.map_err(|e| self.unreadable(&key, e))?;
                }
                continue;
            }
            for entry in block.entries().map_err(|e| self.unreadable(&key, e))? {
                if entry.log_id.index >= want.next && !want.is_satisfied() {
                    want.take(entry, out).map_err(|e| self.unreadable(&key, e))?;
                }
            }
        }
        match parts {
            None => Ok(()),
            Some(_) => Err(self.corrupt(want.next.to_string(), "its last parts are missing")),
        }
    }

    /// Removes the entries from `from` on, which must be after the first entry. Not durable: a sealed database must
    /// first be copied back into the journal.
    pub(super) fn truncate(&self, from: u64) -> Result<(), StorageError> {
        self.remove_from(from)?;
        if let Some((key, value)) = self.last_block()? {
            let boundary = self.decode(&key, &value)?;
            if boundary.header.kind == Kind::Whole && boundary.last() >= from {
                self.insert(&boundary.cut(from).map_err(|e| self.unreadable(&key, e))?)?;
            }
        }
        Ok(())
    }

    /// Visits each block in key order.
    pub(super) fn for_each_block(&self, mut visit: impl FnMut(&[u8], &[u8])) -> Result<(), StorageError> {
        self.directory.with_db(|db| {
            for item in db.iter() {
                let (key, value) = item.map_err(|e| self.directory.failed("read", e))?;
                visit(&key, &value);
            }
            Ok(())
        })
    }

    fn last_block(&self) -> Result<Option<(IVec, IVec)>, StorageError> {
        self.directory.with_db(|db| db.last().map_err(|e| self.directory.failed("read", e)))
    }

    fn remove_from(&self, from: u64) -> Result<(), StorageError> {
        self.directory.with_db(|db| {
            let keys = db.range(block::head_key(from)..).keys().collect::<Result<Vec<_>, _>>();
            for key in keys.map_err(|e| self.directory.failed("read", e))?.iter().rev() {
                self.directory.remove(key)?;
            }
            Ok(())
        })
    }

    /// The key of the block that `index` is in if it is here.
    fn key_at_or_before(&self, db: &sled::Db, index: u64) -> Result<Option<IVec>, StorageError> {
        let mut before = db.range(..=block::head_key(index)).keys();
        before.next_back().transpose().map_err(|e| self.directory.failed("read", e))
    }

    fn check_follows(&self, key: &[u8], expected: Option<u64>, header: &Header) -> Result<(), StorageError> {
        match expected {
            Some(expected) if expected != header.first => {
                Err(self.corrupt(block::display_key(key), format!("gap in the log: expected {expected}")))
            }
            _ => Ok(()),
        }
    }

    fn decode(&self, key: &[u8], value: &[u8]) -> Result<Block, StorageError> {
        Block::decode(key, value).map_err(|e| self.unreadable(key, e))
    }

    fn decode_header(&self, key: &[u8], value: &[u8]) -> Result<Header, StorageError> {
        block::decode_header(key, value).map_err(|e| self.unreadable(key, e))
    }

    /// The error for a block that can't be read.
    pub(super) fn unreadable(&self, key: &[u8], error: BlockError) -> StorageError {
        match error {
            BlockError::Corrupt(what) => self.corrupt(block::display_key(key), what),
            BlockError::Newer(found) => StorageError::NewerFormat {
                path: self.directory.dir().to_owned(),
                found: found.into(),
                supported: block::FORMAT_VERSION.into(),
            },
        }
    }
}

/// An entry that is being put together.
struct Parts {
    count: u16,
    next: u16,
    bytes: BytesMut,
}
