//! Receiving a snapshot from a peer.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sandkeeper_async::try_blocking;

use super::finished::FinishedFiles;
use super::{SnapshotFile, SnapshotId};
use crate::storage::StorageError;
use crate::storage::files::{failed, private_file};

/// Why a chunk or a whole snapshot was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The sender must resume at another offset, because a chunk was lost or repeated.
    #[error("received a chunk at offset {offset}, but expected offset {expected}")]
    WrongOffset {
        /// Where the chunk began.
        offset: u64,
        /// Where the next one must begin.
        expected: u64,
    },
    /// More bytes arrived than were announced.
    #[error("a chunk extends beyond the snapshot's length of {length} bytes")]
    TooLong {
        /// The announced length.
        length: u64,
    },
    /// The transfer ended early.
    #[error("received only {received} of {length} bytes")]
    Incomplete {
        /// The bytes received.
        received: u64,
        /// The announced length.
        length: u64,
    },
    /// Another transfer has begun, and this one must end.
    #[error("another snapshot transfer has started")]
    Superseded,
    /// The data is not the announced snapshot, and was discarded. The sender may start over.
    #[error("the snapshot was corrupted in transit or at its source: {what}")]
    Damaged {
        /// What is wrong.
        what: String,
    },
    /// The disk of this node failed.
    #[error("the snapshot cannot be stored")]
    Fault(#[from] StorageError),
}

/// Writes a snapshot's bytes in order to a temporary file. After an interruption, the next receiver of the same file
/// resumes there. Disk I/O runs off the runtime.
#[derive(Debug)]
pub struct SnapshotReceiver {
    inner: Arc<Inner>,
    offset: u64,
}

#[derive(Debug)]
struct Inner {
    files: Arc<FinishedFiles>,
    path: PathBuf,
    file: File,
    id: SnapshotId,
    length: u64,
    digest: [u8; 32],
    number: u64,
    /// The number of the receiver that may write.
    newest: Arc<Mutex<u64>>,
}

impl SnapshotReceiver {
    pub(super) fn open(
        files: Arc<FinishedFiles>,
        path: PathBuf,
        id: SnapshotId,
        length: u64,
        digest: [u8; 32],
        (number, newest): (u64, Arc<Mutex<u64>>),
    ) -> Result<Self, StorageError> {
        let file = private_file().create(true).truncate(false).read(true).open(&path);
        let file = file.map_err(failed("open", &path))?;
        let offset = file.metadata().map_err(failed("read the length of", &path))?.len();
        let inner = Inner { files, path, file, id, length, digest, number, newest };
        Ok(Self { inner: Arc::new(inner), offset })
    }

    /// The offset from which the sender must send.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Takes the chunk that begins at `offset`.
    ///
    /// # Errors
    /// See [`ReceiveError`]; after [`ReceiveError::WrongOffset`] the transfer can go on.
    pub async fn write(&mut self, offset: u64, chunk: Bytes) -> Result<(), ReceiveError> {
        if offset != self.offset {
            return Err(ReceiveError::WrongOffset { offset, expected: self.offset });
        }
        let end = offset + chunk.len() as u64;
        if end > self.inner.length {
            return Err(ReceiveError::TooLong { length: self.inner.length });
        }
        let inner = Arc::clone(&self.inner);
        self.write_disk(move || inner.write(offset, &chunk)).await?;
        self.offset = end;
        Ok(())
    }

    /// Verifies every checksum and the hash, that the file is the announced one, and that it passes `check`. Only then
    /// does it become one of this node's snapshots, because the next start may depend on it.
    ///
    /// # Errors
    /// See [`ReceiveError`].
    pub async fn finish(
        self,
        check: impl FnOnce(&SnapshotFile) -> Result<(), String> + Send + 'static,
    ) -> Result<SnapshotFile, ReceiveError> {
        let received = self.offset;
        let length = self.inner.length;
        if received != length {
            return Err(ReceiveError::Incomplete { received, length });
        }
        let inner = Arc::clone(&self.inner);
        self.write_disk(move || inner.finish(check)).await
    }

    /// Runs `work` on a blocking thread. If that thread fails, the error names the file.
    async fn write_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ReceiveError> + Send + 'static,
    ) -> Result<T, ReceiveError> {
        match try_blocking(work).await {
            Ok(result) => result,
            Err(error) => Err(failed("write", &self.inner.path)(io::Error::other(error)).into()),
        }
    }
}

impl Inner {
    fn write(&self, offset: u64, chunk: &[u8]) -> Result<(), ReceiveError> {
        let newest = self.newest.lock();
        if *newest != self.number {
            return Err(ReceiveError::Superseded);
        }
        Ok(self.file.write_all_at(chunk, offset).map_err(failed("write", &self.path))?)
    }

    fn finish(
        &self,
        check: impl FnOnce(&SnapshotFile) -> Result<(), String>,
    ) -> Result<SnapshotFile, ReceiveError> {
        let newest = self.newest.lock();
        if *newest != self.number {
            return Err(ReceiveError::Superseded);
        }
        if let Err(error) = self.verify(check) {
            std::fs::remove_file(&self.path).map_err(failed("remove", &self.path))?;
            return Err(error);
        }
        self.file.sync_all().map_err(failed("fsync", &self.path))?;
        self.files.accept(self.id, &self.path)?;
        Ok(self.files.open(self.id)?)
    }

    fn verify(&self, check: impl FnOnce(&SnapshotFile) -> Result<(), String>) -> Result<(), ReceiveError> {
        let file = SnapshotFile::open(&self.path).and_then(|file| file.verify().map(|()| file));
        let file = match file {
            Ok(file) => file,
            Err(fault @ StorageError::Io { .. }) => return Err(fault.into()),
            Err(error) => return Err(ReceiveError::Damaged { what: error.to_string() }),
        };
        if file.id() != self.id || file.digest() != self.digest {
            return Err(ReceiveError::Damaged { what: "it differs from the announced snapshot".to_owned() });
        }
        check(&file).map_err(|what| ReceiveError::Damaged { what })
    }
}
