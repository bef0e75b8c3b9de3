//! Storage errors. Each is a fault that stops the node.

use std::error::Error;
use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;

/// The advice for a disk that has lost or corrupted data.
pub const REPLACE: &str = "this node cannot continue with this data, but the other nodes have a full copy: \
     remove it from the cluster, clear its data directory and let it join again (see docs/operate/membership.md)";

/// A fault of this node's storage.
///
/// Callers' errors have their own types: [`HistoryError`](super::log::HistoryError) for a read of purged entries, and
/// [`ReceiveError`](super::snapshot::ReceiveError) for a wrong chunk from a peer.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The operating system refused a call on a file or directory.
    #[error("cannot {action} {}{}", path.display(), advice(source))]
    Io {
        /// What was attempted, as in "cannot … PATH".
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// sled refused a call.
    #[error("cannot {action} the database {}", dir.display())]
    Database {
        /// What was attempted.
        action: &'static str,
        /// The database's directory.
        dir: PathBuf,
        /// sled's reason.
        source: sled::Error,
    },
    /// sled panicked, as it often does on unreadable data.
    #[error("cannot read the database {}: sled panicked: {said}; {REPLACE}", dir.display())]
    Panicked {
        /// The database's directory.
        dir: PathBuf,
        /// The panic message.
        said: String,
    },
    /// The log is corrupt.
    #[error("the log is corrupt: database {}, key {key}: {what}; {REPLACE}", dir.display())]
    CorruptLog {
        /// The database's directory.
        dir: PathBuf,
        /// The key of the block, as the index of its first entry (and the number of the part), or of the record.
        key: String,
        /// What is wrong with it.
        what: String,
    },
    /// A file is corrupt.
    #[error("{} is corrupt at byte {offset}: {what}; {REPLACE}", path.display())]
    CorruptFile {
        /// The file.
        path: PathBuf,
        /// The byte offset.
        offset: u64,
        /// What is wrong there.
        what: String,
    },
    /// A newer version of this program wrote the file.
    #[error(
        "{} has format version {found}, but this version of sandkeeper reads versions up to {supported}; \
         start the version that wrote it, or a later one",
        path.display()
    )]
    NewerFormat {
        /// The file or directory.
        path: PathBuf,
        /// The version that it names.
        found: u64,
        /// The newest version that can be read.
        supported: u64,
    },
    /// `node.toml` can't be understood.
    #[error("{} cannot be read as a node's identity: {what}", path.display())]
    Identity {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
    /// Another process holds the data directory.
    #[error("data directory {} is in use by another process (pid {pid})", dir.display())]
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// The process id from the lock file, or "unknown".
        pid: String,
    },
    /// An earlier write failed, so the log store accepts no more operations.
    #[error("the log store stopped: {cause}")]
    Stopped {
        /// The first failure.
        cause: String,
    },
    /// An entry is larger than the store takes. The decider bounds entries, so this is a defect of its caller.
    #[error("entry {index} has {bytes} encoded bytes, but the log accepts at most {limit}")]
    EntryTooLarge {
        /// The index of the entry.
        index: u64,
        /// Its encoded length.
        bytes: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// Entries were appended that do not follow the last one.
    #[error("entry {found} was appended where entry {expected} is expected")]
    NotContiguous {
        /// The expected index.
        expected: u64,
        /// The index received.
        found: u64,
    },
}

/// Advice for a full or unwritable disk.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            " (free disk space and restart the node; no acknowledged data is lost)"
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            " (the kernel makes a file system read-only after an error; check the kernel log, repair or replace the \
             disk, and restart the node)"
        }
        _ => "",
    }
}

/// An error and all its causes in one line, for places that keep no error values (openraft, a status message).
pub fn describe(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        // Writing to a `String` can't fail.
        let _ = write!(text, ": {error}");
        cause = error.source();
    }
    text
}

impl From<StorageError> for io::Error {
    /// openraft uses `io::Error` and prints only its `Display`, so the message includes the causes.
    fn from(error: StorageError) -> Self {
        Self::other(describe(&error))
    }
}
