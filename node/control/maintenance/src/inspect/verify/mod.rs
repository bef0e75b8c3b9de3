//! Reads a stopped node's whole data directory and reports every problem.
//!
//! # Architecture invariants
//!
//! - The data directory is never written. Opening a database writes to it, so each is copied first, one at a time.
//! - Verification continues after a fault, with the next database and the next snapshot.
//! - Any fault that a node would find at start or on a read is found here.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sandkeeper_statemachine::{Digest, Revision};
use tokio_util::sync::CancellationToken;

#[cfg(test)]
mod damage;
mod files;
mod log;
mod walk;

use files::{Kind, Listing};
use sandkeeper_control_consensus::history::index::check_section;
use sandkeeper_control_consensus::raft::snapshots::{self, SnapshotHeader};
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::snapshot::SnapshotId;
use sandkeeper_control_log::storage::{StorageError, describe};

use super::copy::Copy;
use super::lock::ReadLock;
use super::{InspectError, absolute, error};

/// The progress of a verification, in bytes. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct VerifyProgress {
    counters: Arc<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    done: AtomicU64,
    total: AtomicU64,
}

impl VerifyProgress {
    /// The bytes read so far, and the total.
    pub fn get(&self) -> (u64, u64) {
        let done = self.counters.done.load(Ordering::Relaxed);
        let total = self.counters.total.load(Ordering::Relaxed);
        (done.min(total), total)
    }

    fn add(&self, bytes: u64) {
        self.counters.done.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// A problem found by verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The file or directory, below the data directory.
    pub place: PathBuf,
    /// What is wrong with it, and where in it.
    pub what: String,
}

/// What was read of one kind of file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedFiles {
    /// The kind of file.
    pub what: &'static str,
    /// The number of files.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// Log entries, blocks, places or records in them; `None` if they have none.
    pub entries: Option<u64>,
}

/// What was read, and what is wrong with it.
#[derive(Clone, Debug, Default)]
pub struct Verification {
    /// By kind.
    pub files: Vec<VerifiedFiles>,
    /// In the order in which it was found.
    pub problems: Vec<Problem>,
    /// The first and the last log entry that was read.
    pub entries: Option<(u64, u64)>,
    /// The last entry that is known, on this disk, to be committed.
    pub committed_index: Option<u64>,
    /// The final revision and history digest, if the digest chain could be followed to the end.
    pub history: Option<(Revision, Digest)>,
    /// The digest of the state there, if it could be folded to the end.
    pub state_digest: Option<Digest>,
    /// Files that don't belong there, or are not read: left over, or set aside.
    pub not_read: Vec<PathBuf>,
}

/// Verifies everything in `data_dir`. Blocks; use `cancel` to stop it.
///
/// # Errors
/// If it is not a data directory, is in use, or cannot be copied, or if the call is cancelled. Problems with the data
/// are not errors.
pub fn verify(
    data_dir: &Path,
    progress: &VerifyProgress,
    cancel: &CancellationToken,
) -> Result<Verification, InspectError> {
    let data_dir = absolute(data_dir)?;
    if !data_dir.join("node.toml").exists() && !data_dir.join("log").is_dir() {
        return Err(error::no_identity(&data_dir));
    }
    let lock = ReadLock::acquire(&data_dir)?;
    let listing = Listing::read(&data_dir)?;
    progress.counters.total.store(listing.bytes(), Ordering::Relaxed);
    let mut run = Run {
        copy: Copy::begin(&data_dir)?,
        data_dir,
        progress: progress.clone(),
        cancel: cancel.clone(),
        found: Verification::default(),
        entries: BTreeMap::new(),
    };
    run.identity();
    let snapshots = run.snapshots(&listing)?;
    run.log(&listing, snapshots)?;
    run.sections(&listing)?;
    lock.still_alone()?;
    Ok(run.finish(&listing))
}

/// A valid snapshot.
struct SoundSnapshot {
    id: SnapshotId,
    path: PathBuf,
    header: SnapshotHeader,
}

/// A verification under way.
struct Run {
    data_dir: PathBuf,
    copy: Copy,
    progress: VerifyProgress,
    cancel: CancellationToken,
    found: Verification,
    entries: BTreeMap<Kind, u64>,
}

impl Run {
    fn check_cancelled(&self) -> Result<(), InspectError> {
        if self.cancel.is_cancelled() { Err(InspectError::Cancelled) } else { Ok(()) }
    }

    fn report(&mut self, path: &Path, what: impl Into<String>) {
        let paths = self.copy.paths();
        let what: String = what.into();
        // Paths in the copy mirror those in the data directory.
        let place =
            path.strip_prefix(&paths.copy).or_else(|_| path.strip_prefix(&paths.data_dir)).unwrap_or(path);
        self.found.problems.push(Problem { place: place.to_owned(), what: paths.in_place(&what) });
    }

    /// A fault of a file, or of a database.
    fn report_fault(&mut self, error: &StorageError) {
        match error {
            StorageError::CorruptFile { path, offset, what } => {
                self.report(path, format!("at byte {offset}: {what}"));
            }
            StorageError::CorruptLog { dir, key, what } => self.report(dir, format!("key {key}: {what}")),
            StorageError::Panicked { dir, said } => self.report(dir, format!("sled panicked: {said}")),
            StorageError::Database { dir, .. } => self.report(dir, describe(error)),
            StorageError::Io { path, .. }
            | StorageError::NewerFormat { path, .. }
            | StorageError::Identity { path, .. } => self.report(path, describe(error)),
            other => self.report(Path::new("log"), describe(other)),
        }
    }

    fn identity(&mut self) {
        match NodeIdentity::load(&self.data_dir) {
            Ok(Some(_)) => {}
            Ok(None) => self.report(Path::new("node.toml"), "it is missing"),
            Err(error) => self.report_fault(&error),
        }
    }

    /// Verifies each snapshot's checksums, and its state's digests against its header. Returns the oldest first.
    fn snapshots(&mut self, listing: &Listing) -> Result<Vec<SoundSnapshot>, InspectError> {
        let store = self.copy.snapshots()?;
        let mut sound = Vec::new();
        for id in store.list()?.into_iter().rev() {
            self.check_cancelled()?;
            let path = self.data_dir.join("snapshots").join(format!("snapshot-{id}.sk"));
            match store.open_snapshot(id) {
                Err(error) => self.report_fault(&error),
                Ok(file) => match snapshots::read(&file) {
                    Ok(snapshots::LoadedSnapshot { header, .. }) => {
                        sound.push(SoundSnapshot { id, path: path.clone(), header })
                    }
                    Err(error) => self.report(&path, error.to_string()),
                },
            }
            self.progress.add(listing.length(&path));
        }
        Ok(sound)
    }

    /// Verifies every checksum of each index section.
    fn sections(&mut self, listing: &Listing) -> Result<(), InspectError> {
        for path in listing.of_kind(Kind::Index) {
            self.check_cancelled()?;
            match check_section(path) {
                Ok(places) => *self.entries.entry(Kind::Index).or_default() += places,
                Err(what) => self.report(path, format!("{what} (derived data: the node rebuilds it)")),
            }
            self.progress.add(listing.length(path));
        }
        Ok(())
    }

    fn finish(mut self, listing: &Listing) -> Verification {
        self.found.files = listing.summary(&self.entries);
        self.found.not_read = listing
            .of_kind(Kind::Other)
            .map(|path| path.strip_prefix(&self.data_dir).unwrap_or(path).to_owned())
            .collect();
        self.found
    }
}

/// The size of a file; 0 if it is gone.
fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |data| data.len())
}
