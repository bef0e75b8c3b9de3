//! Replays the log after the newest snapshot at startup.
//!
//! openraft would apply and publish one entry at a time. Here reading, decoding and applying run in parallel, nothing
//! is copied for readers, and the indexes and state digest are built once at the end (`State::bare`). The last entries
//! are left to openraft, which publishes each to watchers.

use std::io;
use std::time::Duration;

use futures::executor::block_on;
use openraft::storage::RaftLogStorage as _;
use sandkeeper_async::{runs_inline, try_blocking};
use sandkeeper_control_log::raft_types::LogEntry;
use sandkeeper_control_log::storage::log::{LogReader, LogStore};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::state_machine::StateMachine;
use super::state_machine::folding::decoded;

/// Entries that are left to openraft. Each may have hundreds of events, and costs several times as much there.
const ENTRIES_LEFT_TO_RAFT: u64 = 16;
/// How much is read at once, bytes.
const PIECE_BYTES: usize = 1 << 20;
/// Pieces that are read, and not applied yet.
const PIECES_AHEAD: usize = 4;
/// The interval between progress messages.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// A piece of the log, being decoded.
type Piece = io::Result<JoinHandle<Vec<LogEntry>>>;

/// Applies all but the last few committed entries to a newly opened state machine.
///
/// # Errors
/// If the disk fails or its data is invalid.
pub(super) async fn replay(mut machine: StateMachine, log: &LogStore) -> io::Result<StateMachine> {
    machine.begin().await?;
    let reader = log.reader();
    let start = machine.applied().map_or(0, |applied| applied.index + 1);
    let committed = log.clone().read_committed().await?.map_or(0, |committed| committed.index);
    let end = committed.saturating_sub(ENTRIES_LEFT_TO_RAFT);
    // openraft reports missing entries.
    if start < end && start >= reader.first_raft_index() {
        machine = fold(machine, reader, start, end).await?;
    }
    try_blocking(move || machine.publish()).await.map_err(io::Error::other)?
}

/// Folds the entries from `start` to before `end`.
async fn fold(
    mut machine: StateMachine,
    reader: LogReader,
    start: u64,
    end: u64,
) -> io::Result<StateMachine> {
    machine.prepare_replay(end - start);
    if runs_inline() {
        let mut next = start;
        while next < end {
            let entries = read_piece(&reader, &mut next, end).await?;
            machine.fold_all(entries)?;
        }
        return Ok(machine);
    }
    let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
    let reading = AbortOnDropHandle::new(tokio::spawn(read(reader, start, end, sender)));
    let folded = try_blocking(move || fold_pieces(&mut machine, pieces, start, end).map(|()| machine));
    let machine = folded.await.map_err(io::Error::other)??;
    reading.await.map_err(io::Error::other)?;
    Ok(machine)
}

/// Folds pieces until the channel closes. Blocks one thread without yielding, because startup waits for it.
fn fold_pieces(
    machine: &mut StateMachine,
    mut pieces: mpsc::Receiver<Piece>,
    start: u64,
    end: u64,
) -> io::Result<()> {
    let mut logged_at = Instant::now();
    let mut freeing = spawn_blocking(|| ());
    while let Some(piece) = pieces.blocking_recv() {
        let folded = machine.fold_all(block_on(piece?)?)?;
        // Another thread frees the pieces one at a time, because the applying thread is the bottleneck.
        block_on(freeing)?;
        freeing = spawn_blocking(move || drop(folded));
        if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            let applied = machine.applied().map_or(0, |applied| applied.index + 1);
            tracing::info!(entries = applied - start, of = end - start, "replaying the log");
        }
    }
    Ok(block_on(freeing)?)
}

/// Reads the log in pieces and starts decoding each, until the receiver is dropped.
async fn read(reader: LogReader, mut start: u64, end: u64, pieces: mpsc::Sender<Piece>) {
    while start < end {
        let read = read_piece(&reader, &mut start, end).await;
        let decoding: Piece =
            read.map(|entries| spawn_blocking(move || entries.into_iter().map(decoded).collect()));
        let failed = decoding.is_err();
        if pieces.send(decoding).await.is_err() || failed {
            return;
        }
    }
}

/// Reads some entries from `next` to before `end`, and advances `next`.
async fn read_piece(reader: &LogReader, next: &mut u64, end: u64) -> io::Result<Vec<LogEntry>> {
    let mut entries = reader.entries_from(*next, PIECE_BYTES).await.map_err(io::Error::other)?;
    entries.retain(|entry| entry.log_id.index < end);
    let last = entries.last().ok_or_else(|| io::Error::other(format!("log entry {next} is missing")))?;
    *next = last.log_id.index + 1;
    Ok(entries)
}
