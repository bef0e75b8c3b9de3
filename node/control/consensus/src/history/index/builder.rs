//! The task that builds the index. It follows the history and fills gaps in the index.

use std::io;
use std::time::Duration;

use sandkeeper_async::try_blocking;
use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::files::failed;
use sandkeeper_statemachine::Revision;
use tokio::time::{Instant, sleep};

use super::SubjectIndex;
use super::section::Open;
use crate::history::{History, HistoryError};

/// Encoded entries that are read at a time, bytes.
const READ_BYTES: usize = 256 * 1024;
/// How often the start of the history is checked, with or without new events.
const IDLE: Duration = Duration::from_secs(1);
/// New events are batched for this long, because indexing each entry separately would cost more than the entry itself.
/// Readers scan unindexed events, which stay in memory far longer than this.
const GATHERS: Duration = Duration::from_millis(50);

/// Keeps the index up to date, for as long as it is polled.
///
/// # Errors
/// If this node's disk fails.
pub async fn run(history: History, index: SubjectIndex) -> Result<(), StorageError> {
    let mut oldest = 0;
    let mut look = Instant::now();
    loop {
        if look <= Instant::now() {
            oldest = history.oldest_revision();
            let pruned = index.clone();
            blocking(&index, move || pruned.prune(oldest)).await?;
            look = Instant::now() + IDLE;
        }
        let newest = history.newest_revision();
        let Some((from, to)) = index.gap(oldest, newest) else {
            // Check again in any case: new events, a timeout or a shutdown.
            let _ = history.wait_newer(newest, look).await;
            sleep(GATHERS).await;
            continue;
        };
        let done = if to == newest {
            follow(&history, &index, from).await
        } else {
            fill(&history, &index, from, to).await
        };
        match done {
            Err(Stop::Disk(fault)) => return Err(fault),
            Err(Stop::History(HistoryError::Fault(why))) => {
                tracing::error!(%why, "cannot build the history index because the history cannot be read");
                sleep(IDLE).await;
            }
            Ok(()) => {}
            // It was purged meanwhile.
            Err(Stop::History(_)) => look = Instant::now(),
        }
    }
}

enum Stop {
    Disk(StorageError),
    History(HistoryError),
}

impl From<StorageError> for Stop {
    fn from(fault: StorageError) -> Self {
        Self::Disk(fault)
    }
}

impl From<HistoryError> for Stop {
    fn from(error: HistoryError) -> Self {
        Self::History(error)
    }
}

/// Appends the next entries to the newest section.
async fn follow(history: &History, index: &SubjectIndex, from: Revision) -> Result<(), Stop> {
    for applied in history.read_here(from, READ_BYTES).await? {
        index.append(std::slice::from_ref(&applied));
        let full = index.sections.read().open.as_ref().filter(|open| open.is_full(applied.index)).cloned();
        if let Some(open) = full {
            let closing = index.clone();
            blocking(index, move || closing.close(&open)).await?;
        }
        applied.count_as_work().await;
    }
    Ok(())
}

/// Builds one section for a gap before existing sections.
async fn fill(history: &History, index: &SubjectIndex, from: Revision, to: Revision) -> Result<(), Stop> {
    let mut section: Option<Open> = None;
    let mut next = from;
    'section: while next <= to {
        let entries = history.read_here(next, READ_BYTES).await?;
        if entries.is_empty() {
            break;
        }
        for applied in entries.iter().take_while(|applied| applied.first_revision <= to) {
            let open = section.get_or_insert_with(|| Open::new(applied));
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
        blocking(index, move || closing.close(&section)).await?;
    }
    Ok(())
}

async fn blocking(
    index: &SubjectIndex,
    work: impl FnOnce() -> Result<(), StorageError> + Send + 'static,
) -> Result<(), StorageError> {
    match try_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(failed("build the index in", &index.directory)(io::Error::other(error))),
    }
}
