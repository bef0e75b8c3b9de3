//! Verifies the log: its records, each database, and their continuity.

use std::fs;
use std::path::{Path, PathBuf};

use sandkeeper_control_log::storage::log::check::{self, ReadJournal, Recorded};

use super::files::{Kind, Listing};
use super::walk::Walk;
use super::{Run, SoundSnapshot};
use crate::inspect::InspectError;
use crate::inspect::copy::{copy_if_there, list};

impl Run {
    pub(super) fn log(
        &mut self,
        listing: &Listing,
        snapshots: Vec<SoundSnapshot>,
    ) -> Result<(), InspectError> {
        let directory = self.data_dir.join("log");
        let databases = databases(&directory)?;
        let recorded = self.records(&directory, databases.is_empty())?;
        let mut walk = Walk::new(&recorded, snapshots);
        let journal = self.journal(&directory, &databases, &recorded)?;
        // A start rebuilds the newest database from the journal, whatever it contains.
        let journal_path = directory.join(check::JOURNAL);
        let begins = recorded.journal_begins();
        let is_sealed = |first: u64| begins.is_none_or(|begins| first < begins);
        let sealed = databases.first().filter(|(first, _)| is_sealed(*first));
        let in_journal = begins.filter(|_| journal.as_ref().is_some_and(|read| !read.entries.is_empty()));
        let oldest_part =
            sealed.map(|(first, path)| (*first, path)).or(in_journal.map(|first| (first, &journal_path)));
        if let Some(begins) = walk.begins()
            && let Some((oldest, path)) = oldest_part
            && oldest > begins
        {
            let what = format!(
                "gap in the log: it is retained from entry {begins}, but the oldest database begins with {oldest}"
            );
            self.report(path, what);
        }
        let newest = databases.last().map(|(first, _)| *first);
        for (first, path) in &databases {
            self.check_cancelled()?;
            if is_sealed(*first) {
                self.database(*first, path, &mut walk, Some(*first) == newest, begins)?;
                self.places(path);
            }
            self.progress.add(listing.below(path));
        }
        self.entries.insert(Kind::Log, walk.count);
        let why = self.take_journal(journal, &journal_path, in_journal, &mut walk);
        self.progress.add(listing.length(&journal_path));
        let newest = databases.last().map_or(directory.as_path(), |(_, path)| path);
        self.check_durable(&recorded, &walk, newest, &journal_path, &why);
        for path in walk.unmatched_snapshots() {
            self.report(path, "the snapshot's last entry is not in the log");
        }
        self.found.entries = walk.first_index().zip(walk.last_index());
        self.found.committed_index = walk.committed();
        self.found.history = walk.final_checkpoint().map(|at| (at.revision, at.digest));
        self.found.state_digest = walk.final_state_digest();
        Ok(())
    }

    fn records(&mut self, directory: &Path, log_is_empty: bool) -> Result<Recorded, InspectError> {
        let to = self.copy.directory().join("log");
        self.copy.directory_of(&directory.join(check::META), &to.join(check::META), &self.cancel)?;
        copy_if_there(&directory.join(check::END), &to.join(check::END))?;
        let mut faults = Vec::new();
        let recorded = check::records(&to, log_is_empty, &mut |fault| faults.push(fault));
        for fault in &faults {
            self.report_fault(fault);
        }
        Ok(recorded)
    }

    fn database(
        &mut self,
        first: u64,
        path: &Path,
        walk: &mut Walk,
        is_newest: bool,
        end: Option<u64>,
    ) -> Result<(), InspectError> {
        let to = self.copy.directory().join("log").join(path.file_name().unwrap_or_default());
        self.copy.directory_of(path, &to, &self.cancel)?;
        let mut faults = Vec::new();
        let mut problems = Vec::new();
        walk.begin_database(first, &mut problems);
        let unfinished = check::read_database(&to, first, &mut |read| match read {
            // Later entries were truncated. A start completes the truncation.
            Ok(entry) if end.is_some_and(|end| entry.log_id.index() >= end) => {}
            Ok(entry) => walk.visit(&entry, &mut problems),
            Err(fault) => {
                walk.lose_position();
                faults.push(fault);
            }
        });
        let torn = unfinished.filter(|index| !is_newest || walk.was_durable(*index));
        problems.extend(torn.map(|index| format!("key {index}: the last parts of the entry are missing")));
        for fault in &faults {
            self.report_fault(fault);
        }
        for what in problems {
            self.report(path, what);
        }
        // Free the space for the next database. Anything left is removed with the copy.
        let _ = fs::remove_dir_all(&to);
        Ok(())
    }

    fn journal(
        &mut self,
        directory: &Path,
        databases: &[(u64, PathBuf)],
        recorded: &Recorded,
    ) -> Result<Option<ReadJournal>, InspectError> {
        let to = self.copy.directory().join("log");
        copy_if_there(&directory.join(check::JOURNAL), &to.join(check::JOURNAL))?;
        Ok(check::read_journal(&to, recorded, databases.iter().map(|(first, _)| *first)))
    }

    /// Follows the entries of the journal. Returns why it ends where it does.
    fn take_journal(
        &mut self,
        journal: Option<ReadJournal>,
        path: &Path,
        begins: Option<u64>,
        walk: &mut Walk,
    ) -> String {
        let Some(ReadJournal { entries, end }) = journal else { return String::new() };
        let mut problems = Vec::new();
        let before = walk.count;
        if let Some(begins) = begins {
            walk.begin_database(begins, &mut problems);
        }
        for entry in &entries {
            walk.visit(entry, &mut problems);
        }
        self.entries.insert(Kind::Journal, walk.count - before);
        for what in problems {
            self.report(path, what);
        }
        end.unwrap_or_else(|fault| {
            self.report_fault(&fault);
            "it is damaged".to_owned()
        })
    }

    fn places(&mut self, database: &Path) {
        match check::places(database) {
            None => {}
            Some(Ok(places)) => *self.entries.entry(Kind::Places).or_default() += places,
            Some(Err(what)) => {
                self.report(&database.join("places"), format!("{what} (derived data: the node rebuilds it)"));
            }
        }
    }

    /// Checks that the log contains the last durable entry. `why` explains where the journal ends.
    fn check_durable(&mut self, recorded: &Recorded, walk: &Walk, newest: &Path, journal: &Path, why: &str) {
        let begins = walk.begins().unwrap_or(0);
        let Some((index, term)) = recorded.durable.filter(|(index, _)| *index >= begins) else { return };
        let in_journal = recorded.journal_begins().is_some_and(|begins| index >= begins);
        let place = if in_journal { journal } else { newest };
        let lost = "acknowledged entries are lost";
        match walk.last_index() {
            Some(last) if last >= index => {
                if let Some(term) = term
                    && let Some(found) = walk.durable_term()
                    && (found != term || walk.last_term() < term)
                {
                    let what =
                        format!("entry {index} has term {found}, but was written with term {term}: {lost}");
                    self.report(place, what);
                }
            }
            found => {
                let ends = found.map_or_else(|| "is empty".to_owned(), |last| format!("ends with {last}"));
                let because = if in_journal { format!(" ({why})") } else { String::new() };
                let what = format!("the log {ends}{because}, but entries up to {index} were durable: {lost}");
                self.report(place, what);
            }
        }
    }
}

/// The databases with their first indexes, oldest first.
fn databases(directory: &Path) -> Result<Vec<(u64, PathBuf)>, InspectError> {
    let mut databases: Vec<_> = list(directory)?
        .into_iter()
        .filter_map(|path| {
            let first = check::first_of(path.file_name()?.to_str()?)?;
            Some((first, path))
        })
        .collect();
    databases.sort_unstable();
    Ok(databases)
}
