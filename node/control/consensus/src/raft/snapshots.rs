//! State snapshots: their header and body, how they are written concurrently with applies, and when one is due.

use std::io::{self, Read, Write};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use openraft::RaftSnapshotBuilder;
use openraft::alias::SnapshotOf;
use parking_lot::Mutex;
use sandkeeper_async::{discard, runs_inline, try_blocking};
use sandkeeper_control_log::raft_types::{SnapshotMeta, TypeConfig};
use sandkeeper_control_log::storage::describe;
use sandkeeper_control_log::storage::snapshot::{MAX_HEADER_BYTES, SnapshotFile, SnapshotStore};
use sandkeeper_control_log::storage::space::{DiskSpace, Size};
use sandkeeper_statemachine::{
    Digest, Impossible, MAX_CHUNK_BYTES, Revision, SnapshotPiece, State, TAGGED_FIELDS_SINCE,
};
use serde::{Deserialize, Serialize};

use crate::history::checkpoints::{Checkpoint, Checkpoints};
use crate::history::{Digests, digests_of};
use crate::replica::View;

/// A snapshot: openraft's metadata and the file.
pub type Snapshot = SnapshotOf<TypeConfig, SnapshotFile>;

/// The newest version of the header. It has the fields of version 1, and makes older programs refuse tagged fields clearly.
const HEADER_VERSION: u16 = 2;
/// The version of the header while the cluster has no tagged fields.
const UNTAGGED_HEADER_VERSION: u16 = 1;
/// More checkpoints than these are thinned out: they must fit into the header, at up to 50 bytes each.
const MAX_CHECKPOINTS: usize = 200_000;
/// The snapshot writer sleeps after each piece for as long as the piece took, up to this limit. With few CPUs, other
/// threads such as the log writer would otherwise wait milliseconds for it to be preempted.
const LONGEST_REST: Duration = Duration::from_millis(2);
/// The largest piece of an encoded state that is read.
const MAX_PIECE_BYTES: u32 = MAX_CHUNK_BYTES as u32;

/// The capacity of each decoder thread's input and output queue. A piece may have megabytes.
const PIECES_AHEAD: usize = 1;
/// The most decoder threads. More would outpace the thread that assembles the state.
const MAX_DECODERS: usize = 4;

/// An encoded piece of a state, and its position.
type EncodedPiece = (usize, io::Result<Vec<u8>>);

/// The header of a snapshot. Fields are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    version: u16,
    /// openraft's metadata: the last log id and the membership.
    pub meta: SnapshotMeta,
    /// The revision of the state.
    pub revision: Revision,
    history_digest: Digest,
    state_digest: Digest,
    /// Where the log holds which revision.
    pub checkpoints: Vec<Checkpoint>,
}

impl SnapshotHeader {
    fn for_view(view: &View, checkpoints: &Checkpoints) -> Self {
        let digests = digests_of(&view.state);
        let meta = SnapshotMeta { last_log_id: view.applied, last_membership: view.membership.clone() };
        Self {
            version: if view.state.cluster_version() >= TAGGED_FIELDS_SINCE {
                HEADER_VERSION
            } else {
                UNTAGGED_HEADER_VERSION
            },
            meta,
            revision: digests.revision,
            history_digest: digests.history,
            state_digest: digests.state,
            checkpoints: checkpoints.thinned(MAX_CHECKPOINTS),
        }
    }

    fn encode(&self) -> Vec<u8> {
        bincode::serde::encode_to_vec(self, bincode::config::standard())
            .expect("a header consists of types that bincode can write")
    }

    /// Reads the header of a file.
    ///
    /// # Errors
    /// If it is not a header of this version.
    pub fn read(file: &SnapshotFile) -> io::Result<Self> {
        let config = bincode::config::standard().with_limit::<MAX_HEADER_BYTES>();
        let bytes = file.header();
        match bincode::serde::decode_from_slice::<Self, _>(bytes, config) {
            Ok((header, read))
                if (UNTAGGED_HEADER_VERSION..=HEADER_VERSION).contains(&header.version)
                    && read == bytes.len() =>
            {
                Ok(header)
            }
            Ok((header, _)) if header.version > HEADER_VERSION => {
                let version = header.version;
                Err(unusable(
                    file,
                    format!(
                        "its header has version {version}, but this binary reads versions up to {HEADER_VERSION}"
                    ),
                ))
            }
            Ok(_) => Err(unusable(file, "its header is invalid")),
            Err(error) => Err(unusable(file, format!("its header cannot be decoded: {error}"))),
        }
    }

    /// Revision and digests of its state.
    pub fn digests(&self) -> Digests {
        Digests { revision: self.revision, history: self.history_digest, state: self.state_digest }
    }

    fn check(&self, file: &SnapshotFile, state: &State) -> io::Result<()> {
        if digests_of(state) == self.digests() {
            Ok(())
        } else {
            Err(unusable(file, "its state does not match the digests in its header"))
        }
    }
}

fn unusable(file: &SnapshotFile, what: impl Into<String>) -> io::Error {
    let text = format!("cannot use snapshot {}: {}", file.path().display(), what.into());
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// The verified content of a snapshot file.
#[derive(Debug)]
pub struct LoadedSnapshot {
    pub header: SnapshotHeader,
    pub state: State,
}

/// Reads a whole snapshot and verifies it: the file's hash, and the digests of the state. Blocks.
///
/// # Errors
/// If the snapshot is invalid. The error has the location.
pub fn read(file: &SnapshotFile) -> io::Result<LoadedSnapshot> {
    let LoadedSnapshot { header, state } = read_bare(file)?;
    let state = whole(state).map_err(|error| unusable(file, error.to_string()))?;
    Ok(LoadedSnapshot { header, state })
}

/// Like [`read`], but returns a [bare](State::bare) state with its digest.
///
/// # Errors
/// If the snapshot is invalid. The error has the location.
pub(crate) fn read_bare(file: &SnapshotFile) -> io::Result<LoadedSnapshot> {
    let header = SnapshotHeader::read(file)?;
    let state = if runs_inline() { decode_inline(file) } else { decode_in_parallel(file) }?;
    header.check(file, &state)?;
    Ok(LoadedSnapshot { header, state })
}

/// Decodes a snapshot's body on this thread. Reading it to its end verifies the file's hash.
fn decode_inline(file: &SnapshotFile) -> io::Result<State> {
    let mut body = file.body();
    let chunks = std::iter::from_fn(|| read_piece(&mut body).transpose());
    let pieces = chunks.enumerate().map(|(index, chunk)| SnapshotPiece::read(index, chunk));
    State::from_snapshot_pieces(pieces).map_err(|error| unusable(file, describe(&error)))
}

/// One thread reads a snapshot's body, several decode and hash the pieces round-robin, and this one assembles them.
fn decode_in_parallel(file: &SnapshotFile) -> io::Result<State> {
    let decoders = thread::available_parallelism().map_or(1, usize::from).min(MAX_DECODERS);
    let (state, read) = thread::scope(|scope| {
        let (chunks, pieces): (Vec<_>, Vec<_>) = (0..decoders)
            .map(|_| {
                let (sender, chunks) = sync_channel(PIECES_AHEAD);
                let (decoded, pieces) = sync_channel(PIECES_AHEAD);
                scope.spawn(move || {
                    let mut decode =
                        chunks.into_iter().map(|(index, chunk)| SnapshotPiece::read(index, chunk));
                    // The receiver may have stopped after an error.
                    decode.try_for_each(|piece| decoded.send(piece))
                });
                (sender, pieces)
            })
            .unzip();
        let reading = scope.spawn(move || read_pieces(file, &chunks));
        // Pieces arrive in order, so the first missing one marks the end.
        let pieces = (0..).map_while(move |index| pieces[index % decoders].recv().ok());
        let state = State::from_snapshot_pieces(pieces);
        (state, joined(reading))
    });
    let state = state.map_err(|error| unusable(file, describe(&error)))?;
    read?;
    Ok(state)
}

/// Distributes a snapshot's pieces to the decoders, and verifies the file's hash at the end.
fn read_pieces(file: &SnapshotFile, decoders: &[SyncSender<EncodedPiece>]) -> io::Result<()> {
    let mut body = file.body();
    for (index, piece) in std::iter::from_fn(|| read_piece(&mut body).transpose()).enumerate() {
        if decoders[index % decoders.len()].send((index, piece)).is_err() {
            return Ok(());
        }
    }
    if body.read(&mut [0])? == 0 {
        Ok(())
    } else {
        Err(unusable(file, "it has unexpected data after the state"))
    }
}

/// Completes a bare state, using this thread and two others.
///
/// # Errors
/// If its records are impossible.
pub(crate) fn whole(state: State) -> Result<State, Impossible> {
    if runs_inline() {
        return state.whole();
    }
    thread::scope(|scope| {
        state.whole_with(|records| {
            let named = records.clone();
            let sum = scope.spawn(move || records.record_sum());
            let names = scope.spawn(move || named.index_names());
            move || (joined(sum), joined(names))
        })
    })
}

fn joined<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

fn write_piece(out: &mut impl Write, piece: &[u8]) -> io::Result<()> {
    let length = u32::try_from(piece.len())
        .ok()
        .filter(|length| *length <= MAX_PIECE_BYTES)
        .ok_or_else(|| io::Error::other("a chunk of the state is too large for a snapshot"))?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(piece)
}

fn read_piece(input: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 4];
    if input.read(&mut length[..1])? == 0 {
        return Ok(None);
    }
    input.read_exact(&mut length[1..])?;
    let length = u32::from_le_bytes(length);
    if length > MAX_PIECE_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("invalid chunk length of {length} bytes"),
        ));
    }
    let mut piece = Vec::new();
    input.take(length.into()).read_to_end(&mut piece)?;
    if piece.len() < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(piece))
}

/// Writes a snapshot of a view. Blocks.
///
/// # Errors
/// If nothing is applied yet, or I/O fails.
pub fn write(store: &SnapshotStore, view: &View, checkpoints: &Checkpoints) -> io::Result<SnapshotFile> {
    let applied = view.applied.ok_or_else(|| io::Error::other("no entry has been applied yet"))?;
    let header = SnapshotHeader::for_view(view, checkpoints);
    let mut writer = store.create(applied.into(), &header.encode())?;
    let mut began = Instant::now();
    for piece in view.state.snapshot_chunks() {
        write_piece(&mut writer, &piece)?;
        thread::sleep(began.elapsed().min(LONGEST_REST));
        began = Instant::now();
    }
    Ok(writer.finish()?)
}

/// A snapshot may not fit on the disk.
#[derive(Debug, thiserror::Error)]
#[error("the disk of {node} has {} free, and a snapshot may need {}", Size(*free), Size(*needed))]
pub(crate) struct SnapshotSpaceError {
    node: String,
    free: u64,
    needed: u64,
}

/// The newest snapshot, and how much was applied since it was made.
#[derive(Clone, Default)]
pub struct SnapshotState {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    newest: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    /// Encoded bytes of all entries applied since the start.
    applied_bytes: AtomicU64,
    /// The value of `applied_bytes` when the newest snapshot was made.
    applied_bytes_at_snapshot: AtomicU64,
    building: AtomicBool,
}

impl SnapshotState {
    /// The newest snapshot, if there is one.
    pub(crate) fn newest(&self) -> Option<Snapshot> {
        let newest = self.inner.newest.lock();
        newest.clone().map(|(meta, snapshot)| Snapshot { meta, snapshot })
    }

    /// Records a snapshot, unless a newer one is known.
    pub(crate) fn set_newest(&self, meta: SnapshotMeta, file: SnapshotFile) {
        let mut newest = self.inner.newest.lock();
        if newest.as_ref().is_none_or(|(known, _)| known.last_log_id <= meta.last_log_id) {
            *newest = Some((meta, file));
        }
    }

    /// Counts an applied entry.
    pub(crate) fn count(&self, bytes: usize) {
        self.inner.applied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Resets the count after a snapshot has replaced the state.
    pub(crate) fn restart_count(&self) {
        self.settle(self.inner.applied_bytes.load(Ordering::Relaxed));
    }

    fn settle(&self, applied_bytes: u64) {
        self.inner.applied_bytes_at_snapshot.store(applied_bytes, Ordering::Relaxed);
    }

    /// Bytes of entries that were applied since the newest snapshot.
    pub(crate) fn bytes_since(&self) -> u64 {
        let then = self.inner.applied_bytes_at_snapshot.load(Ordering::Relaxed);
        self.inner.applied_bytes.load(Ordering::Relaxed).saturating_sub(then)
    }

    /// The size of the newest snapshot; 0 without one.
    pub(crate) fn newest_bytes(&self) -> u64 {
        self.newest().map_or(0, |snapshot| snapshot.snapshot.length())
    }

    /// Bytes of entries that were applied since the node started.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.inner.applied_bytes.load(Ordering::Relaxed)
    }

    /// Whether a snapshot can start, and more than `log_bytes` were applied since the newest one.
    pub(crate) fn is_due(&self, log_bytes: u64) -> bool {
        !self.is_building() && self.bytes_since() > log_bytes
    }

    /// Checks that there is disk space for one more snapshot, and half of the low-water mark beside it. It can't be
    /// larger than the newest one and what was applied since.
    ///
    /// # Errors
    /// If there is not enough space.
    pub(crate) fn check_disk_space(&self, space: &DiskSpace) -> Result<(), SnapshotSpaceError> {
        let usage = space.room();
        let needed = self.newest_bytes().saturating_add(self.bytes_since()).saturating_add(usage.mark / 2);
        if usage.free >= needed {
            return Ok(());
        }
        Err(SnapshotSpaceError { node: space.node().to_owned(), free: usage.free, needed })
    }

    /// Whether a snapshot is being made.
    pub(crate) fn is_building(&self) -> bool {
        self.inner.building.load(Ordering::Acquire)
    }
}

/// Makes one snapshot of one view. The state machine goes on applying meanwhile.
pub struct SnapshotBuilder {
    view: View,
    checkpoints: Checkpoints,
    applied_bytes: u64,
    store: SnapshotStore,
    state: SnapshotState,
}

impl SnapshotBuilder {
    pub fn new(view: View, checkpoints: Checkpoints, store: SnapshotStore, state: SnapshotState) -> Self {
        state.inner.building.store(true, Ordering::Release);
        let applied_bytes = state.inner.applied_bytes.load(Ordering::Relaxed);
        Self { view, checkpoints, applied_bytes, store, state }
    }
}

impl Drop for SnapshotBuilder {
    fn drop(&mut self) {
        // By now it may be the only owner of many records.
        discard(std::mem::take(&mut self.view.state));
        self.state.inner.building.store(false, Ordering::Release);
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let store = self.store.clone();
        let view = self.view.clone();
        let checkpoints = self.checkpoints.clone();
        let written = try_blocking(move || write(&store, &view, &checkpoints)).await;
        let file = written.map_err(io::Error::other)??;
        let id = file.id();
        let revision = self.view.revision();
        tracing::info!(revision, log_index = id.index, bytes = file.length(), "created a snapshot");
        let last_log_id = self.view.applied;
        let last_membership = self.view.membership.clone();
        let meta = SnapshotMeta { last_log_id, last_membership };
        self.state.settle(self.applied_bytes);
        self.state.set_newest(meta.clone(), file.clone());
        Ok(Snapshot { meta, snapshot: file })
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_control_log::raft_types::{LogId, StoredMembership};

    use super::*;

    #[test]
    fn an_early_error_in_a_long_snapshot_is_reported_while_others_read() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(dir.path()).unwrap();
        let applied = Some(LogId::new(1.into(), 7));
        let membership = StoredMembership::default();
        let view = View { state: State::new(), applied, membership };
        let header = SnapshotHeader::for_view(&view, &Checkpoints::default());
        let mut writer = store.create(LogId::new(1.into(), 7).into(), &header.encode()).unwrap();
        let head = view.state.snapshot_chunks().next().unwrap();
        // More than all queues hold.
        (0..20 * PIECES_AHEAD * MAX_DECODERS).for_each(|_| write_piece(&mut writer, &head).unwrap());
        let error = read(&writer.finish().unwrap()).unwrap_err();
        assert!(error.to_string().ends_with("chunk 1 is missing or out of order"), "{error}");
    }
}
