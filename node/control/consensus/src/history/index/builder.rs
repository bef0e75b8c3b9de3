//! The task that builds the index. It follows the history and fills gaps in the index.

use std::io;
use std::time::Duration;

use sandkeeper_async::try_blocking;
use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::files::failed;
use sandkeeper_statemachine::Revision;
use tokio::time::{Instant, sleep};

use super::SubjectIndex;
use super::section::OpenSection;
use crate::history::{History, HistoryError};

/// Encoded entries that are read at a time, bytes.
const READ_BYTES: usize = 256 * 1024;
/// How often the start of the history is checked, with or without new events.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
/// New events are batched for this long, because indexing each entry separately would cost more than the entry itself.
/// Readers scan unindexed events, which stay in memory far longer than this.
const BATCHING_DELAY: Duration = Duration::from_millis(50);

/// Keeps the index up to date, for as long as it is polled.
///
/// # Errors
/// If this node's disk fails.
pub async fn run(history: History, index: SubjectIndex) -> Result<(), StorageError> {
    let mut oldest = 0;
    let mut next_prune = Instant::now();
    loop {
        if next_prune <= Instant::now() {
            oldest = history.oldest_revision();
            let pruned = index.clone();
            on_disk(&index, move || pruned.prune(oldest)).await?;
            next_prune = Instant::now() + PRUNE_INTERVAL;
        }
        let newest = history.newest_revision();
        let Some((from, to)) = index.gap(oldest, newest) else {
            // Check again in any case: new events, a timeout or a shutdown.
            let _ = history.wait_newer(newest, next_prune).await;
            sleep(BATCHING_DELAY).await;
            continue;
        };
        let done = if to == newest {
            follow(&history, &index, from).await
        } else {
            fill(&history, &index, from, to).await
        };
        match done {
            Err(BuildError::Disk(fault)) => return Err(fault),
            Err(BuildError::History(HistoryError::Fault(why))) => {
                tracing::error!(%why, "cannot build the history index because the history cannot be read");
                sleep(PRUNE_INTERVAL).await;
            }
            Ok(()) => {}
            // It was purged meanwhile.
            Err(BuildError::History(_)) => next_prune = Instant::now(),
        }
    }
}

enum BuildError {
    Disk(StorageError),
    History(HistoryError),
}

impl From<StorageError> for BuildError {
    fn from(fault: StorageError) -> Self {
        Self::Disk(fault)
    }
}

impl From<HistoryError> for BuildError {
    fn from(error: HistoryError) -> Self {
        Self::History(error)
    }
}

/// Appends the next entries to the newest section.
async fn follow(history: &History, index: &SubjectIndex, from: Revision) -> Result<(), BuildError> {
    for applied in history.read_here(from, READ_BYTES).await? {
        index.append(std::slice::from_ref(&applied));
        let full = index.sections.read().open.as_ref().filter(|open| open.is_full(applied.index)).cloned();
        if let Some(open) = full {
            let closing = index.clone();
            on_disk(index, move || closing.close(&open)).await?;
        }
        applied.count_as_work().await;
    }
    Ok(())
}

/// Builds one section for a gap before existing sections.
async fn fill(
    history: &History,
    index: &SubjectIndex,
    from: Revision,
    to: Revision,
) -> Result<(), BuildError> {
    let mut section: Option<OpenSection> = None;
    let mut next = from;
    'section: while next <= to {
        let entries = history.read_here(next, READ_BYTES).await?;
        if entries.is_empty() {
            break;
        }
        for applied in entries.iter().take_while(|applied| applied.first_revision <= to) {
            let open = section.get_or_insert_with(|| OpenSection::new(applied));
            open.add(applied);
            next = open.next();
            if open.is_full(applied.index) {
                break 'section;
            }
            applied.count_as_work().await;
        }
    }
    if let Some(section) = section {
        let closing = index.clone();
        on_disk(index, move || closing.close(&section)).await?;
    }
    Ok(())
}

/// Runs work on the index's files on a blocking thread. If that thread fails, the error names the directory.
async fn on_disk(
    index: &SubjectIndex,
    work: impl FnOnce() -> Result<(), StorageError> + Send + 'static,
) -> Result<(), StorageError> {
    match try_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(failed("build the index in", &index.directory)(io::Error::other(error))),
    }
}
