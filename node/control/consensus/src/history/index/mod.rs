//! Maps a subject to the log positions of its events. A subject is a sandbox, a name (with every sandbox that had it),
//! a volume, an agent or a namespace.
//!
//! The index consists of sections of [`SECTION_EVENTS`] events. The newest one grows in memory. The others are files in
//! `DATA/index/` ([`section`]), which are removed with the history that they cover. Retention therefore bounds disk
//! usage, and one section bounds memory.
//!
//! # Architecture invariants
//!
//! - The index is derived data, so any file may be missing or damaged. Uncovered revisions are scanned event by event
//!   until [`builder`] rebuilds their section.
//! - The index only yields candidates. Each event is still matched against the query, so two subjects may share a key.

mod builder;
#[cfg(test)]
mod fuzz;
mod key;
mod section;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

pub use builder::run;
pub use key::{Key, namespace_of_kind, volume_of};
use parking_lot::RwLock;
use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::files::{create_directory, failed};
use sandkeeper_statemachine::Revision;
use section::{OpenSection, Section};
pub use section::{SectionError, check as check_section};

use crate::history::AppliedEntry;

/// Events per section. The in-memory section has up to five 16-byte positions per event: 5 MiB.
pub(crate) const SECTION_EVENTS: u64 = 65_536;
/// The most positions that one lookup returns. Callers repeat the lookup for more.
const MAX_PLACES: usize = 8_192;

/// Where an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Its revision.
    pub revision: Revision,
    /// The index of the log entry that holds it.
    pub index: u64,
}

/// What a lookup found.
#[derive(Debug, PartialEq, Eq)]
pub struct Places {
    /// Newest first.
    pub places: Vec<Place>,
    /// The positions are complete from this revision up to where the lookup began.
    pub from: Revision,
}

/// The sections. A clone is another handle.
#[derive(Clone)]
pub struct SubjectIndex {
    directory: PathBuf,
    sections: Arc<RwLock<Sections>>,
}

#[derive(Default)]
struct Sections {
    /// On the disk, by their first revision.
    closed: BTreeMap<Revision, Arc<Section>>,
    /// The newest one.
    open: Option<OpenSection>,
}

impl Sections {
    /// The section on the disk that covers a revision.
    fn covering(&self, revision: Revision) -> Option<&Arc<Section>> {
        let (_, section) = self.closed.range(..=revision).next_back()?;
        (section.to >= revision).then_some(section)
    }
}

impl SubjectIndex {
    /// Opens or creates the directory (`DATA/index`), and removes damaged sections. Blocks.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn open(directory: &Path) -> Result<Self, StorageError> {
        create_directory(directory)?;
        let mut closed = BTreeMap::<Revision, Arc<Section>>::new();
        for entry in fs::read_dir(directory).map_err(failed("list", directory))? {
            let path = entry.map_err(failed("list", directory))?.path();
            match Section::open(&path) {
                Ok(section) => {
                    closed.insert(section.from, Arc::new(section));
                }
                Err(SectionError::Fault(fault)) => return Err(fault),
                Err(SectionError::Damaged(what)) => remove(&path, &what)?,
            }
        }
        let sections = Sections { closed, open: None };
        Ok(Self { directory: directory.to_owned(), sections: Arc::new(RwLock::new(sections)) })
    }

    /// The positions of a subject's events up to revision `upto`, as far back as sections are contiguous. `None` if the
    /// index does not cover `upto`. Blocks.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn lookup(&self, key: Key, upto: Revision) -> Result<Option<Places>, StorageError> {
        let mut found = Places { places: Vec::new(), from: upto + 1 };
        if let Some(open) = self.sections.read().open.as_ref().filter(|open| open.covers(upto)) {
            open.places(key, upto, &mut found.places);
            found.from = open.from();
        }
        while found.from > 1 && found.places.len() < MAX_PLACES {
            let Some(section) = self.sections.read().covering(found.from - 1).cloned() else {
                break;
            };
            match section.places(key, found.from - 1) {
                Ok(places) => {
                    found.places.extend(places);
                    found.from = section.from;
                }
                Err(SectionError::Fault(fault)) => return Err(fault),
                Err(SectionError::Damaged(what)) => {
                    self.sections.write().closed.remove(&section.from);
                    remove(section.path(), &what)?;
                    break;
                }
            }
        }
        Ok((found.from <= upto).then_some(found))
    }

    /// The newest revision before `revision` that a section covers; 0 if there is none.
    pub fn covered_before(&self, revision: Revision) -> Revision {
        let sections = self.sections.read();
        let open = sections.open.as_ref().map(|open| open.next() - 1).filter(|last| *last < revision);
        let closed = sections.closed.range(..revision).next_back();
        let closed = closed.map(|(_, section)| section.to.min(revision - 1));
        open.max(closed).unwrap_or(0)
    }

    /// The newest run of revisions between `oldest` and `newest` that no section covers.
    fn gap(&self, oldest: Revision, newest: Revision) -> Option<(Revision, Revision)> {
        let sections = self.sections.read();
        let mut end = newest;
        while end >= oldest.max(1) {
            let open = sections.open.as_ref().filter(|open| open.covers(end)).map(OpenSection::from);
            let Some(from) = open.or_else(|| sections.covering(end).map(|section| section.from)) else {
                let before = sections.closed.range(..=end).next_back().map_or(0, |(_, section)| section.to);
                let open = sections.open.as_ref().map(|open| open.next() - 1);
                let before = before.max(open.filter(|last| *last < end).unwrap_or(0));
                return Some((oldest.max(1).max(before + 1), end));
            };
            end = from - 1;
        }
        None
    }

    /// Adds entries to the newest section; begins it if there is none.
    pub fn append(&self, entries: &[AppliedEntry]) {
        let mut sections = self.sections.write();
        for applied in entries {
            sections.open.get_or_insert_with(|| OpenSection::new(applied)).add(applied);
        }
    }

    /// Writes a section to disk and adds it to the index. Blocks.
    fn close(&self, open: &OpenSection) -> Result<(), StorageError> {
        let section = Arc::new(open.write(&self.directory)?);
        let mut sections = self.sections.write();
        sections.closed.insert(section.from, Arc::clone(&section));
        sections.open.take_if(|newest| newest.from() == section.from);
        Ok(())
    }

    /// Builds and writes sections of at least `events` events. It blocks.
    pub fn fill(&self, applied: &[AppliedEntry], events: u64) -> Result<(), StorageError> {
        let mut open: Option<OpenSection> = None;
        for entry in applied {
            let section = open.get_or_insert_with(|| OpenSection::new(entry));
            section.add(entry);
            if section.next() - section.from() >= events {
                self.close(section)?;
                open = None;
            }
        }
        if let Some(open) = open {
            self.close(&open)?;
        }
        Ok(())
    }

    /// Removes the sections before `oldest`. Blocks.
    fn prune(&self, oldest: Revision) -> Result<(), StorageError> {
        let gone = {
            let mut sections = self.sections.write();
            sections.open.take_if(|open| open.next() < oldest);
            let gone: Vec<Revision> = sections
                .closed
                .values()
                .filter(|section| section.to < oldest)
                .map(|section| section.from)
                .collect();
            gone.iter().filter_map(|from| sections.closed.remove(from)).collect::<Vec<_>>()
        };
        for section in gone {
            remove_if_there(section.path())?;
        }
        Ok(())
    }
}

fn remove(path: &Path, what: &str) -> Result<(), StorageError> {
    tracing::warn!(path = %path.display(), what, "a section of the history index is corrupt; rebuilding it");
    remove_if_there(path)
}

/// Ignores a missing file, because operators may delete derived data.
fn remove_if_there(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
