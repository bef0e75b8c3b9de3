//! Rebuilds the newest database from the journal, and the reverse. Both hold the same entries.

use std::sync::mpsc::Sender;

use super::block::BlockBuilder;
use super::database::{End, Want};
use super::databases::{Databases, Removed, name_of};
use super::end::{EndFile, EndRecord};
use super::journal::{Journal, JournalStart, Replay};
use super::promised::{Newest, Promised};
use crate::raft_types::LogId;
use crate::storage::StorageError;

/// The number of entries encoded into blocks at once.
const ENTRIES_AT_ONCE: usize = 16 * 1024;

/// The bytes read from a database at once, so that journal records are no larger than those of appends.
const BYTES_AT_ONCE: usize = 4 << 20;

/// Rebuilds the newest database from the journal that `end` names. `None` if all databases are sealed.
pub(super) fn from_journal(
    databases: &Databases,
    journal: &mut Journal,
    end: &mut EndFile,
    promised: &Promised,
    reaper: &Sender<Removed>,
) -> Result<Option<Newest>, StorageError> {
    let Some(start) = end.record().journal else { return Ok(None) };
    let mut replay = Replay::new(start);
    let why = journal.read(start, &mut replay)?;
    if let Some((durable, _)) = promised.durable.filter(|(durable, _)| *durable >= replay.next()) {
        let what = format!("{why}, but entries up to {durable} were durable: acknowledged entries are lost");
        return Err(journal.corrupt(what));
    }
    let last = replay.entries.last().map(|entry| entry.log_id);
    // Their entries are in the journal, or were truncated.
    for first in databases.beginning_at_or_after(start.first) {
        if last.is_some() && first != start.first {
            return Err(journal.corrupt(later_database_message(start, first)));
        }
        if let Some(removed) = databases.remove(first)? {
            // If the reaper is gone, the next start deletes the directory.
            let _ = reaper.send(removed);
        }
    }
    let Some(last) = last else {
        // A truncation was interrupted.
        if !into_journal(databases, journal, start.first, promised.committed)? {
            return Ok(None);
        }
        end.save(EndRecord { journal: Some(journal.start()), ..end.record() })?;
        return from_journal(databases, journal, end, promised, reaper);
    };
    journal.write_last_again()?;
    let database = databases.create(start.first)?;
    for entries in replay.entries.chunks(ENTRIES_AT_ONCE) {
        let blocks = BlockBuilder::blocks_of(entries, replay.committed)?;
        database.reserve(&blocks)?;
        blocks.iter().try_for_each(|block| database.insert(block).map(drop))?;
    }
    Ok(Some(Newest { database, end: End { last, committed: replay.committed } }))
}

/// The error message for a database that follows the journal's database.
pub(super) fn later_database_message(start: JournalStart, first: u64) -> String {
    format!("it begins with {}, but a later database, {}, exists", start.first, name_of(first))
}

/// Copies the newest sealed database back into the journal, up to the entry before `from`. Returns false if it already
/// ends there. The caller must record the journal's new start in `end`. That unseals the database, so it can be
/// truncated; a sealed database never changes.
pub(super) fn into_journal(
    databases: &Databases,
    journal: &mut Journal,
    from: u64,
    committed: Option<LogId>,
) -> Result<bool, StorageError> {
    let Some(newest) = databases.newest() else { return Ok(false) };
    let database = databases.get(newest)?;
    if database.end()?.is_none_or(|end| end.last.index < from) {
        return Ok(false);
    }
    journal.begin(JournalStart::new(newest));
    let mut next = newest;
    while next < from {
        let mut entries = Vec::new();
        database.read(&mut Want::new(next..from, BYTES_AT_ONCE), &mut entries)?;
        let Some(last) = entries.last() else {
            return Err(database.corrupt(next.to_string(), "it is missing, but later entries exist"));
        };
        next = last.log_id.index + 1;
        journal.append(&BlockBuilder::blocks_of(&entries, committed)?)?;
    }
    Ok(true)
}
