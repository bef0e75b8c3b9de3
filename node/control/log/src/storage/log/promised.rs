//! What the log has acknowledged. Opening or checking a log fails if any of it is missing.

use std::path::Path;
use std::sync::Arc;

use super::database::{Database, End, Want};
use super::databases::{Databases, name_of};
use super::end::EndRecord;
use super::meta::{Age, Meta};
use crate::raft_types::{LogId, Vote};
use crate::storage::StorageError;

/// The newest database, and where it ends.
pub(super) struct Newest {
    pub database: Arc<Database>,
    pub end: End,
}

/// The recorded acknowledgements, which the log must contain.
pub(super) struct Promised {
    /// Index and, if that is recorded, term of an entry that was durable.
    pub durable: Option<(u64, Option<u64>)>,
    pub committed: Option<LogId>,
    vote: Option<Vote>,
}

impl Promised {
    /// Reads them from a directory's records. `record` is the content of `end`, in the formats that have that file.
    pub(super) fn new(meta: &Meta, record: EndRecord) -> Self {
        if let Age::WithoutEnd(tail) = meta.age {
            let durable = tail.durable.map(|index| (index, None));
            return Self { durable, committed: tail.committed, vote: None };
        }
        let EndRecord { durable, committed, vote, .. } = record;
        Self { durable: durable.map(|id| (id.index, Some(id.leader_id.term))), committed, vote }
    }

    /// Whether an entry from `index` on was durable.
    pub(super) fn reaches(&self, index: u64) -> bool {
        self.durable.is_some_and(|(durable, _)| durable >= index)
    }

    /// The last vote, which must not be older than an acknowledged one. Only this record may show that it was committed
    /// ([`Meta::save_vote`]).
    pub(super) fn last_vote(&self, meta: &Meta) -> Result<Option<Vote>, StorageError> {
        match (self.vote, meta.vote) {
            (Some(given), found) if found.is_none_or(|found| found.leader_id < given.leader_id) => {
                let found = found.map_or_else(|| "none".to_owned(), |found| found.to_string());
                let what =
                    format!("the last stored vote is {found}, but {given} was granted: that vote is lost");
                Err(meta.corrupt("vote", what))
            }
            (Some(given), Some(found)) if found.leader_id == given.leader_id && given.committed => {
                Ok(Some(given))
            }
            (_, found) => Ok(found),
        }
    }

    /// Checks that the log contains the last durable entry, with the same term.
    pub(super) fn check_end(
        &self,
        root: &Path,
        databases: &Databases,
        meta: &Meta,
        newest: Option<&Newest>,
    ) -> Result<(), StorageError> {
        let begins = meta.first_index().unwrap_or(0);
        let Some((index, term)) = self.durable.filter(|(index, _)| *index >= begins) else { return Ok(()) };
        let last = newest.map(|newest| newest.end.last);
        let lost = |what: String| StorageError::CorruptLog {
            dir: databases.newest().map_or_else(|| root.to_owned(), |first| root.join(name_of(first))),
            key: index.to_string(),
            what: format!("{what}, but entries up to {index} were durable: acknowledged entries are lost"),
        };
        let Some((last, Newest { database, .. })) = last.zip(newest).filter(|(last, _)| last.index >= index)
        else {
            let ends = last.map_or_else(|| "is empty".to_owned(), |last| format!("ends with {}", last.index));
            return Err(lost(format!("the log {ends}")));
        };
        // An entry in an older database is checked with that database.
        let Some(term) = term.filter(|_| index >= database.first()) else { return Ok(()) };
        let mut found = Vec::new();
        database.read(&mut Want::new(index..index + 1, usize::MAX), &mut found)?;
        let found = found.first().map(|entry| entry.log_id.leader_id.term);
        if found == Some(term) && last.leader_id.term >= term {
            return Ok(());
        }
        let found = found.map_or_else(|| "missing".to_owned(), |found| format!("of term {found}"));
        let ends = format!("the log ends with {} of term {}", last.index, last.leader_id.term);
        Err(lost(format!("{ends}; entry {index} is {found}, but was written with term {term}")))
    }
}
