//! A start: the newest snapshot, and what the log has behind it.
//!
//! openraft would do this itself, one entry after the other, each as if others watched. Here three work at once (one reads,
//! one decodes, one applies), nothing is copied for readers, and indexes and the digest of the state are made once, at the
//! end (`State::bare`). The last entries are left to openraft, which shows each to those who watch.

use std::io;
use std::time::Duration;

use futures::executor::block_on;
use openraft::storage::RaftLogStorage as _;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::folding::decoded;
use super::state_machine::StateMachine;
use crate::raft_types::LogEntry;
use crate::storage::log::{LogReader, LogStore};

/// Entries that are left to openraft. Each may have hundreds of events, and costs several times as much there.
const LEFT: u64 = 16;
/// How much is read at once, bytes.
const PIECE_BYTES: usize = 1 << 20;
/// Pieces that are read, and not applied yet.
const AHEAD: usize = 4;
/// Between two words about how far it is.
const REPORT: Duration = Duration::from_secs(2);

/// A piece of the log, being decoded.
type Piece = io::Result<JoinHandle<Vec<LogEntry>>>;

/// Brings a state machine that has just been opened to what is known to be committed, all but the last entries.
///
/// # Errors
/// If the disk fails, or does not hold what it must.
pub(super) async fn replay(mut machine: StateMachine, log: &LogStore) -> io::Result<StateMachine> {
    machine.begin().await?;
    let reader = log.reader();
    let start = machine.applied().map_or(0, |applied| applied.index + 1);
    let committed = log.clone().read_committed().await?.map_or(0, |committed| committed.index);
    let end = committed.saturating_sub(LEFT);
    // What is missing is openraft's to report.
    if start < end && start >= reader.first_raft_index() {
        machine = fold(machine, reader, start, end).await?;
    }
    spawn_blocking(move || machine.show()).await.map_err(io::Error::other)?
}

/// Folds the entries from `start` to before `end`.
async fn fold(
    mut machine: StateMachine,
    reader: LogReader,
    start: u64,
    end: u64,
) -> io::Result<StateMachine> {
    machine.expect(end - start);
    let (sender, pieces) = mpsc::channel(AHEAD);
    let reading = AbortOnDropHandle::new(tokio::spawn(read(reader, start, end, sender)));
    let folded = spawn_blocking(move || fold_pieces(&mut machine, pieces, start, end).map(|()| machine));
    let machine = folded.await.map_err(io::Error::other)??;
    reading.await.map_err(io::Error::other)?;
    Ok(machine)
}

/// Folds pieces until no more come, on one thread and without a pause: all others wait for this. Blocks.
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
        // Another thread gives their memory back, one piece after the other: the one that applies has most to do.
        block_on(freeing)?;
        freeing = spawn_blocking(move || drop(folded));
        if logged_at.elapsed() >= REPORT {
            logged_at = Instant::now();
            let applied = machine.applied().map_or(0, |applied| applied.index + 1);
            tracing::info!(entries = applied - start, of = end - start, "replaying the log");
        }
    }
    Ok(block_on(freeing)?)
}

/// Reads the log in pieces and lets them be decoded, until nobody wants them any more.
async fn read(reader: LogReader, mut start: u64, end: u64, pieces: mpsc::Sender<Piece>) {
    while start < end {
        let read = reader.entries_from(start, PIECE_BYTES).await.map_err(io::Error::other);
        let decoding = read.and_then(|mut entries| {
            entries.retain(|entry| entry.log_id.index < end);
            let next = entries.last().map(|last| last.log_id.index + 1);
            start = next.ok_or_else(|| io::Error::other(format!("log entry {start} is missing")))?;
            Ok(spawn_blocking(move || entries.into_iter().map(decoded).collect()))
        });
        let failed = decoding.is_err();
        if pieces.send(decoding).await.is_err() || failed {
            return;
        }
    }
}
