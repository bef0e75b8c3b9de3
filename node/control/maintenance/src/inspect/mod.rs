//! Reconstructs the state at a revision from a stopped node's data directory. It loads the newest snapshot at or before
//! the revision, and replays the committed log after it.
//!
//! # Architecture invariants
//!
//! - The data directory is never written, not even the process id in `LOCK`. Opening a log writes to it (sled repairs
//!   the end of its file, and the log store cleans up after a crash), so `meta/`, `end`, `journal` and the needed
//!   databases are copied first.
//! - Entries that are not known to be committed are counted but never applied: the cluster may have replaced them.
//! - Corruption is reported with its location. An older snapshot replaces a corrupt one only if the log continues from
//!   it, and [`Inspection::problems`] reports that.

use std::path::{Path, PathBuf};

use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;
use sandkeeper_async::try_blocking;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Digest, Revision, State};
use tokio_util::sync::CancellationToken;

mod copy;
mod error;
mod fold;
mod lock;
mod responses;
mod snapshots;
#[cfg(test)]
mod tests;
mod verify;
mod whole_log;

use copy::Copy;
pub(crate) use copy::copy_directory;
pub use error::InspectError;
use fold::Folded;
pub(crate) use lock::ReadLock;
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::log::{LogOptions, LogReader, LogStore};
use sandkeeper_control_log::storage::snapshot::SnapshotId;
use snapshots::Snapshots;
pub use verify::{Problem, Verification, VerifiedFiles, VerifyProgress, verify};
pub(crate) use whole_log::WholeLog;

/// What is in a data directory.
#[derive(Clone, Debug)]
pub struct Inspection {
    /// The node's identity. `cluster_id` comes from the state if `node.toml` does not have it yet.
    pub identity: NodeIdentity,
    /// The state at the revision.
    pub state: State,
    /// The chain over all entries up to the revision. It has a value only where an entry ends.
    pub history_digest: Option<Digest>,
    /// The last log entry that the state contains, whole or in part; `None` before the first.
    pub applied_index: Option<u64>,
    /// The control nodes at that entry.
    pub members: Vec<v1::Member>,
    /// The log.
    pub log: InspectedLog,
    /// The snapshots, newest first.
    pub snapshots: Vec<InspectedSnapshot>,
    /// The oldest revision from which every revision can be shown, if any.
    pub oldest: Option<Revision>,
    /// What is wrong with the data directory, though the state could be read.
    pub problems: Vec<String>,
}

/// Where the log on this disk begins and ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InspectedLog {
    /// The first entry; `None` if there is none.
    pub first_index: Option<u64>,
    /// The last entry, committed or not.
    pub last_index: Option<u64>,
    /// The last entry that is purged.
    pub purged_index: Option<u64>,
    /// The last entry that is known, on this disk, to be committed.
    pub committed_index: Option<u64>,
    /// The number of later entries that are not known to be committed.
    pub not_known_committed: u64,
    /// The Raft term of the last vote.
    pub term: u64,
}

/// A snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedSnapshot {
    /// The last log entry that it includes.
    pub id: SnapshotId,
    /// The revision of its state, if its header can be read.
    pub revision: Option<Revision>,
    /// The length of the file.
    pub bytes: u64,
    /// The problem with it, if it was checked and has one.
    pub problem: Option<String>,
}

/// Reads the state in `data_dir` at a revision; without one, at the newest that is known to be committed.
///
/// Costs as much as a node start, plus the time to copy the needed part of the log. The copy is in `TMPDIR`, is
/// readable only by this user, and is removed at the end. Use `cancel` instead of dropping the future.
///
/// # Errors
/// See [`InspectError`].
pub async fn inspect(
    data_dir: &Path,
    at: Option<Revision>,
    cancel: CancellationToken,
) -> Result<Inspection, InspectError> {
    let data_dir = absolute(data_dir)?;
    let identity = NodeIdentity::load(&data_dir)?.ok_or_else(|| error::no_identity(&data_dir))?;
    let lock = ReadLock::acquire(&data_dir)?;
    let task_cancel = cancel.clone();
    let opened = try_blocking(move || open(&data_dir, at, &task_cancel)).await;
    let Opened { copy, snapshots, base, mut log } = opened.map_err(error::panicked)??;
    let folded = read(&mut log, &snapshots, base, at, &cancel).await;
    // Only the copy is closed, so a failure does not matter.
    let _ = log.shutdown().await;
    let (folded, log) = folded.map_err(|error| copy.in_place(error))?;
    lock.still_alone()?;
    Ok(finish(identity, snapshots, folded, &log))
}

/// The snapshots, base state and log that a replay starts from.
struct Opened {
    copy: Copy,
    snapshots: Snapshots,
    base: Folded,
    log: LogStore,
}

/// Blocks: reads snapshots, copies the log.
fn open(data_dir: &Path, at: Option<Revision>, cancel: &CancellationToken) -> Result<Opened, InspectError> {
    let copy = Copy::begin(data_dir)?;
    let opened = (|| {
        let mut snapshots = Snapshots::list(&copy)?;
        let base = snapshots.newest_state(at, cancel)?;
        let log = copy.log(base.applied.map(|id| id.index()), cancel)?;
        let log = LogStore::open(&log, LogOptions::default())?;
        Ok((snapshots, base, log))
    })();
    let (snapshots, base, log) = opened.map_err(|error| copy.in_place(error))?;
    Ok(Opened { copy, snapshots, base, log })
}

/// The log's bounds, and the oldest revision that can be shown.
struct ReadLog {
    log: InspectedLog,
    oldest: Option<Revision>,
}

async fn read(
    store: &mut LogStore,
    snapshots: &Snapshots,
    base: Folded,
    at: Option<Revision>,
    cancel: &CancellationToken,
) -> Result<(Folded, ReadLog), InspectError> {
    let reader = store.reader();
    let log = examine(store, &reader, snapshots.newest()).await?;
    let oldest = snapshots.oldest_with_log(log.last_index.map(|_| reader.first_index()));
    if let Some(at) = at
        && let Some(oldest) = oldest
        && at < oldest
        && at != base.state.revision()
    {
        return Err(InspectError::TooOld { at, oldest });
    }
    let next = base.next_index();
    let needs_log = log.committed_index.is_some_and(|committed| committed >= next);
    if needs_log && next < reader.first_index() && at != Some(base.state.revision()) {
        return Err(snapshots.gap(next, reader.first_index()));
    }
    let folded = fold::fold(&reader, base, log.committed_index, at, cancel).await?;
    let revision = folded.state.revision();
    if at.is_some_and(|at| at <= revision) {
        return Ok((folded, ReadLog { log, oldest }));
    }
    // An unreadable or newly received snapshot still proves that the history reaches its last entry.
    if let Some(end) = snapshots.end().filter(|end| *end > folded.next_index()) {
        return Err(snapshots.gap(folded.next_index(), end));
    }
    match at {
        None => Ok((folded, ReadLog { log, oldest })),
        Some(at) => {
            let not_known_committed = log.not_known_committed;
            Err(InspectError::TooNew { at, newest: revision, not_known_committed })
        }
    }
}

/// Finds the log's bounds. Entries in a snapshot are committed, even if the log did not record that.
async fn examine(
    store: &mut LogStore,
    reader: &LogReader,
    newest: Option<SnapshotId>,
) -> Result<InspectedLog, InspectError> {
    let failed = |error| error::log_state(&error);
    let purged = store.get_log_state().await.map_err(failed)?.last_purged_log_id;
    let vote = reader.clone().read_vote().await.map_err(failed)?;
    let saved = store.read_committed().await.map_err(failed)?.map(|id| id.index());

    let committed_index = match newest {
        Some(id) if saved < Some(id.index) && has_logged(reader, id).await? => Some(id.index),
        _ => saved,
    };
    let last_index = reader.last_index();
    let included = committed_index.max(newest.map(|id| id.index));
    let open_from = included.map_or(0, |index| index + 1).max(reader.first_index());
    Ok(InspectedLog {
        first_index: last_index.map(|_| reader.first_index()),
        last_index,
        purged_index: purged.map(|id| id.index()),
        committed_index,
        not_known_committed: last_index.map_or(0, |last| (last + 1).saturating_sub(open_from)),
        term: vote.map_or(0, |vote| vote.leader_id().term),
    })
}

/// Whether the log holds a snapshot's last entry, which proves that they match up to there.
async fn has_logged(log: &LogReader, id: SnapshotId) -> Result<bool, InspectError> {
    if id.index < log.first_index() {
        return Ok(false);
    }
    let entries = log.entries_from(id.index, 1).await.map_err(|error| error::log(error, None))?;
    Ok(entries.first().is_some_and(|entry| SnapshotId::from(entry.log_id) == id))
}

fn finish(mut identity: NodeIdentity, snapshots: Snapshots, folded: Folded, read: &ReadLog) -> Inspection {
    // The history of a recovered cluster begins under the old cluster's ID.
    let is_history = snapshots.end().is_some_and(|end| folded.next_index() < end);
    let mut problems = snapshots.problems;
    let cluster_id = folded.state.cluster().map(|cluster| cluster.id.to_string());
    match (&identity.cluster_id, cluster_id) {
        (Some(known), Some(found)) if *known != found && !is_history => problems.push(format!(
            "node.toml says that the node belongs to cluster {known}, but the state belongs to cluster {found}"
        )),
        (None, found) => identity.cluster_id = found,
        _ => {}
    }
    Inspection {
        identity,
        history_digest: folded.whole.then(|| folded.state.history_digest()),
        applied_index: folded.applied.map(|id| id.index()),
        members: responses::members(&folded.membership),
        state: folded.state,
        log: read.log,
        snapshots: snapshots.found,
        oldest: read.oldest,
        problems,
    }
}

fn absolute(path: &Path) -> Result<PathBuf, InspectError> {
    std::path::absolute(path).map_err(|source| InspectError::Io {
        action: "find",
        path: path.to_owned(),
        source,
    })
}
