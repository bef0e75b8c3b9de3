//! `DATA/log/end`: where the journal begins, and what the log must at least hold.
//!
//! An unreadable last journal record looks like an interrupted write. Likewise, sled treats the first unreadable
//! message in its file as a torn tail, and silently drops the rest. This file therefore records what was durable. If
//! less is found, acknowledged data was lost, and the node must not continue.
//!
//! It is rewritten after each group of appends and each vote, without an fsync. It is therefore exact after a process
//! crash, and a lower bound after a power cut: each record was true when written, and a truncation durably retracts it
//! first. Two slots of one sector each hold a full record and are written alternately, so a torn write leaves the other
//! intact. The valid slot with the higher number wins.
//!
//! ```text
//!   0  4  "SKLE"
//!   4  1  format version: 2. Version 1 has no journal
//!   5  1  flags: 1 the last entry is present, 2 committed is present, 4 the vote is present, 8 it is committed, 16 the
//!         journal is present
//!   6  2  0
//!   8  8  number of the record: one more than that of the record before
//!  16 16  term and index of the last entry that is durable
//!  32 16  term and index of the last log id that was known to be committed
//!  48 16  the vote: term and node id
//!  64 16  the journal: index of its first entry, salt
//!  80  …  0
//! 508  4  CRC-32 of all before
//! ```
//!
//! Numbers are little-endian. The second slot begins at byte 512.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::block::log_id;
use super::journal::JournalStart;
use super::journal::record::SECTOR;
use super::options::Hooks;
use crate::raft_types::{LogId, Vote};
use crate::storage::StorageError;
use crate::storage::files::{failed, write_atomically};

/// The file's name.
pub(super) const NAME: &str = "end";
/// The temporary file of [`write_atomically`], which a crash may leave behind.
pub(super) const TEMPORARY: &str = "end.tmp";

const MAGIC: [u8; 4] = *b"SKLE";
const FORMAT_VERSION: u8 = 2;
const SLOT_BYTES: usize = SECTOR;
const SLOTS: u64 = 2;
const CRC_AT: usize = SLOT_BYTES - 4;
const HAS_DURABLE: u8 = 1;
const HAS_COMMITTED: u8 = 2;
const HAS_VOTE: u8 = 4;
const VOTE_IS_COMMITTED: u8 = 8;
const HAS_JOURNAL: u8 = 16;

/// The record of the log's durable end, commit position and vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EndRecord {
    /// The last durable entry that has not been truncated.
    pub durable: Option<LogId>,
    /// The last log id that was known to be committed. It may be of an entry that is not on this disk.
    pub committed: Option<LogId>,
    /// The last vote.
    pub vote: Option<Vote>,
    /// `None` if a version without a journal wrote the record.
    pub journal: Option<JournalStart>,
}

/// Why bytes are not a record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SlotError {
    /// A later version of this program wrote it.
    Newer(u8),
    /// It is corrupt.
    Damaged(String),
}

/// What the file holds.
pub(super) struct Found {
    pub record: EndRecord,
    number: u64,
    /// The slot that is torn or damaged. The other one is newer, or one write older.
    pub damaged: Option<DamagedSlot>,
}

/// A slot that holds no record.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DamagedSlot {
    pub offset: u64,
    pub what: String,
}

/// The open file.
pub(super) struct EndFile {
    path: PathBuf,
    file: File,
    hooks: Hooks,
    record: EndRecord,
    number: u64,
}

impl EndFile {
    /// Opens the file of a log directory, with the record that it holds; `None` if it is not there.
    ///
    /// # Errors
    /// If neither slot holds a record, or a later version of this program wrote one.
    pub(super) fn open(root: &Path, hooks: Hooks) -> Result<Option<Self>, StorageError> {
        let path = root.join(NAME);
        let Some(found) = read(root)? else { return Ok(None) };
        if let Some(DamagedSlot { offset, what }) = &found.damaged {
            tracing::warn!(path = %path.display(), offset, what, "one of the two slots of the log's end record is \
                 unreadable");
        }
        let file = OpenOptions::new().read(true).write(true).open(&path).map_err(failed("open", &path))?;
        Ok(Some(Self { path, file, hooks, record: found.record, number: found.number }))
    }

    /// Creates or replaces the file durably.
    pub(super) fn create(root: &Path, record: EndRecord, hooks: Hooks) -> Result<Self, StorageError> {
        let path = root.join(NAME);
        let slots = (1..=SLOTS).flat_map(|number| encode(&record, number));
        write_atomically(&path, &slots.collect::<Vec<_>>())?;
        let file = OpenOptions::new().read(true).write(true).open(&path).map_err(failed("open", &path))?;
        Ok(Self { path, file, hooks, record, number: SLOTS })
    }

    /// The current record.
    pub(super) fn record(&self) -> EndRecord {
        self.record
    }

    /// Records new durable progress. The record itself is not synced, so this costs one write to the page cache.
    pub(super) fn note(&mut self, record: EndRecord) -> Result<(), StorageError> {
        self.number += 1;
        self.record = record;
        let at = self.number % SLOTS * SLOT_BYTES as u64;
        self.file.write_all_at(&encode(&record, self.number), at).map_err(failed("write", &self.path))
    }

    /// Writes a record durably to both slots, so that the old one cannot return even if a slot is lost.
    pub(super) fn save(&mut self, record: EndRecord) -> Result<(), StorageError> {
        for _ in 0..SLOTS {
            self.note(record)?;
        }
        self.hooks.sync_data(&self.file).map_err(failed("fdatasync", &self.path))
    }
}

/// Reads the record of a log directory; `None` if there is no file.
pub(super) fn read(root: &Path) -> Result<Option<Found>, StorageError> {
    let path = root.join(NAME);
    let mut bytes = Vec::new();
    let limit = SLOTS * SLOT_BYTES as u64;
    match File::open(&path).and_then(|file| file.take(limit).read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("read", &path)(error)),
    }
    match decode_file(&bytes) {
        Ok(found) => Ok(Some(found)),
        Err(SlotError::Newer(found)) => {
            Err(StorageError::NewerFormat { path, found: found.into(), supported: FORMAT_VERSION.into() })
        }
        Err(SlotError::Damaged(what)) => Err(StorageError::CorruptFile { path, offset: 0, what }),
    }
}

/// The record of a file's bytes.
pub(super) fn decode_file(bytes: &[u8]) -> Result<Found, SlotError> {
    let mut best: Option<Found> = None;
    let mut damaged = None;
    for slot in 0..SLOTS {
        let at = slot * SLOT_BYTES as u64;
        let found =
            bytes.get(at as usize..).map_or(Err(SlotError::Damaged("it is truncated".to_owned())), decode);
        match found {
            Ok((record, number)) if best.as_ref().is_none_or(|best| best.number < number) => {
                best = Some(Found { record, number, damaged: None });
            }
            Ok(_) => {}
            Err(newer @ SlotError::Newer(_)) => return Err(newer),
            Err(SlotError::Damaged(what)) => damaged = Some(DamagedSlot { offset: at, what }),
        }
    }
    match (best, damaged) {
        (Some(best), damaged) => Ok(Found { damaged, ..best }),
        (None, Some(DamagedSlot { what, .. })) => {
            Err(SlotError::Damaged(format!("neither slot holds a record: {what}")))
        }
        (None, None) => Err(SlotError::Damaged("it holds no record".to_owned())),
    }
}

fn encode(record: &EndRecord, number: u64) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    let mut flags = 0;
    slot[..4].copy_from_slice(&MAGIC);
    slot[4] = FORMAT_VERSION;
    let mut put = |at: usize, numbers: [u64; 2]| {
        for (place, number) in slot[at..].as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
            *place = number.to_le_bytes();
        }
    };
    put(8, [number, 0]);
    if let Some(id) = record.durable {
        flags |= HAS_DURABLE;
        put(16, [id.leader_id.term, id.index]);
    }
    if let Some(id) = record.committed {
        flags |= HAS_COMMITTED;
        put(32, [id.leader_id.term, id.index]);
    }
    if let Some(vote) = record.vote {
        flags |= HAS_VOTE | if vote.committed { VOTE_IS_COMMITTED } else { 0 };
        put(48, [vote.leader_id.term, vote.leader_id.voted_for]);
    }
    if let Some(journal) = record.journal {
        flags |= HAS_JOURNAL;
        put(64, [journal.first, journal.salt]);
    }
    slot[5] = flags;
    let crc = crc32fast::hash(&slot[..CRC_AT]);
    slot[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    slot
}

/// A record and its number.
fn decode(bytes: &[u8]) -> Result<(EndRecord, u64), SlotError> {
    let damaged = |what: &str| SlotError::Damaged(what.to_owned());
    let slot = bytes.first_chunk::<SLOT_BYTES>().ok_or_else(|| damaged("it is truncated"))?;
    if slot[..4] != MAGIC {
        return Err(damaged("it does not begin with the magic bytes of a record"));
    }
    // The version comes before the checksum: a newer version may compute it differently.
    if slot[4] > FORMAT_VERSION {
        return Err(SlotError::Newer(slot[4]));
    }
    let recorded = slot.last_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let actual = crc32fast::hash(&slot[..CRC_AT]);
    if recorded != actual {
        return Err(SlotError::Damaged(format!(
            "its checksum is {actual:08x}, but {recorded:08x} is recorded"
        )));
    }
    let u64_at = |at: usize| slot[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let flags = slot[5];
    let id = |flag: u8, at: usize| (flags & flag != 0).then(|| log_id(u64_at(at), u64_at(at + 8)));
    let vote = (flags & HAS_VOTE != 0).then(|| {
        let committed = flags & VOTE_IS_COMMITTED != 0;
        let term = u64_at(48);
        let node = u64_at(56);
        if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
    });
    let journal = (flags & HAS_JOURNAL != 0).then(|| JournalStart { first: u64_at(64), salt: u64_at(72) });
    let record = EndRecord { durable: id(HAS_DURABLE, 16), committed: id(HAS_COMMITTED, 32), vote, journal };
    Ok((record, u64_at(8)))
}

/// The error for a log that lacks the required file.
pub(super) fn missing(root: &Path) -> StorageError {
    let source = io::Error::new(ErrorKind::NotFound, "it is missing, but the log is not new");
    failed("read", &root.join(NAME))(source)
}

#[cfg(test)]
mod tests;
