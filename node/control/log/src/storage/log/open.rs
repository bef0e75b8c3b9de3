//! Opening a log: finds where it begins and ends, without reading the sealed databases in between.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use super::databases::{Databases, META, Removed};
use super::end::{self, EndFile, EndRecord};
use super::journal::{Journal, JournalStart};
use super::meta::{Age, Meta};
use super::newest::from_journal;
use super::options::LogOptions;
use super::promised::{Newest, Promised};
use super::shared::{Backend, Shared};
use super::stats::Counters;
use super::tail::{Bounds, Tail};
use super::writer::Writer;
use super::writer::flusher::Flusher;
use crate::storage::StorageError;

/// Progress is logged after this time, so that a slow start does not look like a hang.
const LOG_PROGRESS_AFTER: Duration = Duration::from_secs(2);

/// Opens the log in `root` and removes what a crash left unfinished. Returns the writer, ready to be started.
pub(super) fn open(
    root: &Path,
    options: LogOptions,
    counters: Arc<Counters>,
    reaper: Sender<Removed>,
) -> Result<Writer, StorageError> {
    let progress = Progress { begun: Instant::now(), root };
    let found = Databases::scan(root, options.hooks.clone(), Arc::clone(&counters))?;
    for removed in found.leftovers {
        discard(&reaper, removed);
    }
    let databases = Arc::new(found.databases);
    let log_is_empty = databases.newest().is_none();
    let mut meta = Meta::open(&root.join(META), log_is_empty, options.hooks.clone(), Arc::clone(&counters))?;
    progress.log("read the vote");
    let mut recorded = match meta.age {
        // Any existing file is left from an interrupted start.
        Age::WithoutEnd(_) => None,
        Age::New | Age::WithoutJournal | Age::Current => EndFile::open(root, options.hooks.clone())?,
    };
    if meta.age.has_end() && recorded.is_none() {
        return Err(end::missing(root));
    }
    if let Some(end) = &mut recorded {
        // Sync the record before acting on it, because it may be only in the page cache.
        end.save(end.record())?;
    }
    let promised = Promised::new(&meta, recorded.as_ref().map_or_default(EndFile::record));
    meta.vote = promised.last_vote(&meta)?;
    let mut journal = Journal::open(root, &options, Arc::clone(&counters))?;
    let rebuilt =
        recorded.as_mut().map(|end| from_journal(&databases, &mut journal, end, &promised, &reaper));
    progress.log("read the journal");
    let newest = match rebuilt.transpose()?.flatten() {
        Some(newest) => Some(newest),
        None => open_newest(&databases, &promised, &reaper, &progress)?,
    };
    remove_trimmed(&databases, &meta, newest.as_ref(), &reaper)?;
    check_begin(&databases, &meta)?;
    promised.check_end(root, &databases, &meta, newest.as_ref())?;
    progress.log("found the end of the log");

    // It may have just been removed.
    let newest = newest.filter(|newest| databases.newest() == Some(newest.database.first()));
    let durable = newest.as_ref().map(|newest| newest.end.last);
    let last = durable.max(meta.purged);
    let committed = newest.as_ref().and_then(|newest| newest.end.committed);
    // The commit index may be ahead of this disk. All local entries up to it are committed.
    let committed = committed.max(promised.committed).max(meta.purged).min(last);
    let current = newest.map(|newest| newest.database).filter(|newest| journal.has(newest.first()));
    if current.is_none() {
        journal.begin(JournalStart::new(last.map_or(0, |last| last.index + 1)));
    }
    let record = EndRecord { durable, committed, vote: meta.vote, journal: Some(journal.start()) };
    let (meta, end) = make_current(root, meta, recorded, record, &options)?;
    let vote = meta.vote;
    let purged = meta.purged;
    let oldest = databases.oldest();
    let history = meta.history;
    let bounds = Bounds { vote, committed, purged, last, history: history.map(|start| start.index), oldest };
    let tail = Tail::new(&bounds, options.tail_cache_bytes);
    let (term, voted_for) = vote.map(|vote| (vote.leader_id.term, vote.leader_id.voted_for)).unzip();
    let elected = vote.map(|vote| vote.committed);
    let took = progress.begun.elapsed();
    let path = root.display();
    tracing::info!(?purged, ?last, term, voted_for, elected, ?took, %path, "opened the log");
    let backend = Backend::Files(Arc::clone(&databases));
    let shared = Arc::new(Shared::new(root, tail, backend, counters, history));
    let flusher = Flusher::start(Arc::clone(&shared), options.tail_cache_bytes)?;
    Ok(Writer { shared, databases, options, meta, end, journal, reaper, current, flusher, last: durable })
}

/// Upgrades an older directory to this version. Everything found is durable, in the journal or in sealed databases.
fn make_current(
    root: &Path,
    mut meta: Meta,
    recorded: Option<EndFile>,
    record: EndRecord,
    options: &LogOptions,
) -> Result<(Meta, EndFile), StorageError> {
    let end = match recorded {
        Some(mut end) if meta.age == Age::Current => {
            end.save(record)?;
            end
        }
        _ => EndFile::create(root, record, options.hooks.clone())?,
    };
    meta.make_current()?;
    Ok((meta, end))
}

/// Opens the newest non-empty database when the journal is empty. In older formats the last database was the active
/// one, and is empty if it was created just before a crash.
fn open_newest(
    databases: &Databases,
    promised: &Promised,
    reaper: &Sender<Removed>,
    progress: &Progress<'_>,
) -> Result<Option<Newest>, StorageError> {
    while let Some(first) = databases.newest() {
        let database = databases.get(first)?;
        progress.log("opened the newest database");
        match database.unfinished_entry()? {
            Some(index) if promised.reaches(index) => {
                let what = "its last parts are missing, but it was durable: an acknowledged entry is lost";
                return Err(database.corrupt(index.to_string(), what));
            }
            // It was never acknowledged, so a crash interrupted its write.
            Some(index) => {
                database.remove_unfinished(index)?;
                tracing::warn!(database = first, index, "removed a partially written entry");
            }
            None => {}
        }
        if let Some(end) = database.end()? {
            return Ok(Some(Newest { database, end }));
        }
        if promised.reaches(first) {
            let what = "it is empty, but its entries were durable: acknowledged entries are lost";
            return Err(database.corrupt(first.to_string(), what));
        }
        drop(database);
        if let Some(removed) = databases.remove(first)? {
            discard(reaper, removed);
        }
    }
    Ok(None)
}

/// Cleans up after an interrupted trim, or an interrupted adoption of fetched history.
fn remove_trimmed(
    databases: &Databases,
    meta: &Meta,
    newest: Option<&Newest>,
    reaper: &Sender<Removed>,
) -> Result<(), StorageError> {
    let Some(upto) = meta.history.and_then(|start| start.index.checked_sub(1)) else { return Ok(()) };
    for first in databases.ending_at_or_before(upto, newest.map(|newest| newest.end.last.index)) {
        if let Some(removed) = databases.remove(first)? {
            discard(reaper, removed);
        }
    }
    Ok(())
}

/// The log must reach back to where the history begins.
fn check_begin(databases: &Databases, meta: &Meta) -> Result<(), StorageError> {
    if let Some(begins) = meta.first_index()
        && let Some(oldest) = databases.oldest()
        && oldest > begins
    {
        let what = format!(
            "gap in the log: it is retained from entry {begins}, but the oldest database begins with {oldest}"
        );
        return Err(meta.corrupt("history", what));
    }
    Ok(())
}

fn discard(reaper: &Sender<Removed>, removed: Removed) {
    // If the reaper is gone, the next start deletes the directory.
    let _ = reaper.send(removed);
}

struct Progress<'a> {
    begun: Instant,
    root: &'a Path,
}

impl Progress<'_> {
    fn log(&self, what: &str) {
        let took = self.begun.elapsed();
        if took > LOG_PROGRESS_AFTER {
            tracing::info!(path = %self.root.display(), ?took, "opening the log: {what}");
        }
    }
}
