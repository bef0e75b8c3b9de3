//! `DATA/log/journal`: what makes appends durable.
//!
//! Each group of appends is one [`record`]: one write and one `fdatasync` in a preallocated file. The newest database
//! gets the same entries later, and serves reads. sled would need its own flush for each group, and its state after a
//! power cut during writes is hard to determine. That database is therefore synced only once, when it is sealed. A
//! start discards it and rebuilds it from the journal.
//!
//! The journal restarts in the same file for each database. `end` records its first index and salt ([`JournalStart`]).
//! Each record repeats the salt, as in SQLite's write-ahead log. Anything else in the file is left from earlier
//! journals.
//!
//! # Where it ends
//!
//! A record is written only after the previous one is durable. An unreadable record is therefore an interrupted,
//! unacknowledged write, unless a later record follows it or `end` names one of its entries. In that case it was
//! durable and is damaged (Protocol-Aware Recovery, FAST'18).

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use self::record::{Change, Header, RecordError, SECTOR};
use super::block::assembler::Assembler;
use super::block::{self, BlockError, EncodedBlock};
use super::options::{BACKGROUND_WRITE_BYTES, Hooks, LogOptions};
use super::stats::Counters;
use crate::raft_types::{LogEntry, LogId};
use crate::storage::StorageError;
use crate::storage::files::{failed, private_file, sync_directory, sync_file};

pub(super) mod record;

/// The file's name.
pub(super) const NAME: &str = "journal";

/// How much is read at a time to look for later records.
const SCAN_BYTES: usize = 1 << 20;

/// The start of the journal, as recorded in `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JournalStart {
    /// The index of its first entry. Sealed databases hold all earlier entries, and any later ones in them are ignored.
    pub first: u64,
    /// Random, so that no older data, including user-supplied entry content, can look like one of its records.
    pub salt: u64,
}

impl JournalStart {
    pub(super) fn new(first: u64) -> Self {
        Self { first, salt: rand::random() }
    }
}

/// The open file.
pub(super) struct Journal {
    path: PathBuf,
    file: File,
    hooks: Hooks,
    counters: Arc<Counters>,
    start: JournalStart,
    /// How many records it has.
    records: u64,
    /// The offsets of the last record and the next one.
    last_at: u64,
    at: u64,
    /// How long the file is.
    length: u64,
    /// Padding written after a record that extends the file. Later records then change only their own sectors, so their
    /// `fdatasync` writes nothing else.
    padding: Vec<u8>,
    buffer: Vec<u8>,
}

impl Journal {
    /// Opens the file of a log directory, creating it durably if it is not there. It is empty until it is [read](Self::read).
    pub(super) fn open(
        root: &Path,
        options: &LogOptions,
        counters: Arc<Counters>,
    ) -> Result<Self, StorageError> {
        let path = root.join(NAME);
        let is_new = !path.exists();
        let file = private_file().read(true).create(true).truncate(false).open(&path);
        let file = file.map_err(failed("open", &path))?;
        if is_new {
            sync_file(&path)?;
            sync_directory(root)?;
        }
        let length = file.metadata().map_err(failed("read the length of", &path))?.len();
        Ok(Self {
            path,
            file,
            hooks: options.hooks.clone(),
            counters,
            start: JournalStart::new(0),
            records: 0,
            last_at: 0,
            at: 0,
            length,
            padding: vec![
                0;
                options.database_bytes.min(BACKGROUND_WRITE_BYTES as u64) as usize / SECTOR * SECTOR
            ],
            buffer: Vec::new(),
        })
    }

    pub(super) fn start(&self) -> JournalStart {
        self.start
    }

    /// Whether the journal covers the database that starts at `first`.
    pub(super) fn has(&self, first: u64) -> bool {
        self.records > 0 && self.start.first == first
    }

    /// How many bytes its records take.
    pub(super) fn bytes(&self) -> u64 {
        self.at
    }

    /// Restarts the journal. The caller must record that durably in `end` before the next record.
    pub(super) fn begin(&mut self, start: JournalStart) {
        self.start = start;
        self.records = 0;
        self.last_at = 0;
        self.at = 0;
    }

    /// Makes blocks durable.
    pub(super) fn append(&mut self, blocks: &[EncodedBlock]) -> Result<(), StorageError> {
        record::encode_blocks(blocks, self.start.salt, self.records, &mut self.buffer);
        self.write()
    }

    /// Durably records the removal of the entries from `from` on.
    pub(super) fn truncate(&mut self, from: u64) -> Result<(), StorageError> {
        record::encode_truncation(from, self.start.salt, self.records, &mut self.buffer);
        self.write()
    }

    fn write(&mut self) -> Result<(), StorageError> {
        let begun = Instant::now();
        let end = self.at + self.buffer.len() as u64;
        self.file.write_all_at(&self.buffer, self.at).map_err(failed("write", &self.path))?;
        if end > self.length {
            self.file.write_all_at(&self.padding, end).map_err(failed("write", &self.path))?;
            self.length = end + self.padding.len() as u64;
        }
        self.sync()?;
        self.counters.synced(begun.elapsed());
        self.advance_to(end);
        Ok(())
    }

    /// Advances past a record that ends at `end`.
    fn advance_to(&mut self, end: u64) {
        self.records += 1;
        self.last_at = self.at;
        self.at = end;
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.hooks.sync_data(&self.file).map_err(failed("fdatasync", &self.path))
    }

    /// Replays the records since `start`, and positions the journal after them. Returns why the journal ends there.
    ///
    /// # Errors
    /// On an I/O error, or if a durable record is unreadable. Earlier records have then been replayed.
    pub(super) fn read(&mut self, start: JournalStart, replay: &mut Replay) -> Result<String, StorageError> {
        self.begin(start);
        let end = loop {
            let header = match self.read_record()? {
                Ok(header) => header,
                Err(end) => break end,
            };
            let taken = match header.change(&self.buffer) {
                Ok(change) => replay.take(&change),
                Err(end) => break end,
            };
            taken.map_err(|error| match error {
                BlockError::Corrupt(what) => self.corrupt(what),
                BlockError::Newer(found) => self.newer(found, block::FORMAT_VERSION),
            })?;
            self.advance_to(self.at + header.sectors_bytes() as u64);
        };
        match (end, self.find_later_record()?) {
            (RecordError::Newer(found), _) => Err(self.newer(found, record::FORMAT_VERSION)),
            (RecordError::Damaged(what), Some(later)) => Err(self.corrupt(format!(
                "{what}, but the record at byte {later} was written after this one was durable: acknowledged entries \
                 are lost"
            ))),
            (RecordError::Damaged(what), None) => Ok(what),
        }
    }

    /// Rewrites the last record. If its `fdatasync` failed, the page cache may still hold data that is not on disk, and
    /// a later sync would report success (Rebello et al., ATC'20).
    pub(super) fn write_last_again(&mut self) -> Result<(), StorageError> {
        self.buffer.resize((self.at - self.last_at) as usize, 0);
        self.file.read_exact_at(&mut self.buffer, self.last_at).map_err(failed("read", &self.path))?;
        self.file.write_all_at(&self.buffer, self.last_at).map_err(failed("write", &self.path))?;
        self.sync()
    }

    /// Reads the next record into the buffer, if there is one.
    fn read_record(&mut self) -> Result<Result<Header, RecordError>, StorageError> {
        let left = self.length.saturating_sub(self.at);
        if left < SECTOR as u64 {
            return Ok(Err("the file ends".into()));
        }
        self.buffer.resize(SECTOR, 0);
        self.file.read_exact_at(&mut self.buffer, self.at).map_err(failed("read", &self.path))?;
        let header = match Header::decode(&self.buffer, self.start.salt) {
            Ok(header) if header.number != self.records => {
                return Ok(Err("the record has an unexpected number".into()));
            }
            Ok(header) if header.sectors_bytes() as u64 > left => {
                return Ok(Err("its body is truncated".into()));
            }
            Ok(header) => header,
            Err(error) => return Ok(Err(error)),
        };
        self.buffer.resize(header.sectors_bytes(), 0);
        let rest = &mut self.buffer[SECTOR..];
        let at = self.at + SECTOR as u64;
        self.file.read_exact_at(rest, at).map_err(failed("read", &self.path))?;
        Ok(Ok(header))
    }

    /// The offset of the first record that was written after the one expected here.
    fn find_later_record(&mut self) -> Result<Option<u64>, StorageError> {
        let mut at = self.at;
        while at + SECTOR as u64 <= self.length {
            let piece = (self.length - at).min(SCAN_BYTES as u64) as usize / SECTOR * SECTOR;
            self.buffer.resize(piece, 0);
            self.file.read_exact_at(&mut self.buffer, at).map_err(failed("read", &self.path))?;
            let is_later = |sector: &[u8; SECTOR]| {
                Header::decode(sector, self.start.salt).is_ok_and(|header| header.number > self.records)
            };
            if let Some(sector) = self.buffer.as_chunks::<SECTOR>().0.iter().position(is_later) {
                return Ok(Some(at + (sector * SECTOR) as u64));
            }
            at += piece as u64;
        }
        Ok(None)
    }

    /// An error about the next record.
    pub(super) fn corrupt(&self, what: impl Into<String>) -> StorageError {
        StorageError::CorruptFile { path: self.path.clone(), offset: self.at, what: what.into() }
    }

    fn newer(&self, found: u8, supported: u8) -> StorageError {
        let path = self.path.clone();
        StorageError::NewerFormat { path, found: found.into(), supported: supported.into() }
    }
}

/// The result of replaying a journal.
pub(super) struct Replay {
    /// Contiguous, starting at the journal's first index.
    pub entries: Vec<LogEntry>,
    /// The last log id known to be committed when the last block was written.
    pub committed: Option<LogId>,
    first: u64,
}

impl Replay {
    pub(super) fn new(start: JournalStart) -> Self {
        Self { entries: Vec::new(), committed: None, first: start.first }
    }

    /// The index of the entry that comes next.
    pub(super) fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn take(&mut self, change: &Change<'_>) -> Result<(), BlockError> {
        match change {
            Change::Truncation(from) => {
                self.entries.truncate(from.saturating_sub(self.first) as usize);
            }
            Change::Blocks(blocks) => {
                let mut assembler = Assembler::default();
                for value in blocks {
                    let key = block::key_in(value).ok_or("the data is not a block")?;
                    let header = assembler.take(&key, value, &mut |entry| self.entries.push(entry))?;
                    self.committed = self.committed.max(header.committed);
                    let last = self.entries.last().map(|entry| entry.log_id.index);
                    if last.is_some_and(|last| last + 1 != self.next()) {
                        return Err(BlockError::Corrupt(format!(
                            "the entries before {} are missing",
                            header.first
                        )));
                    }
                }
                if let Some(index) = assembler.unfinished() {
                    return Err(BlockError::Corrupt(format!("the last parts of entry {index} are missing")));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
