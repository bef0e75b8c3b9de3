//! Writes one blob into the local store, resuming an earlier attempt.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use sandkeeper_image_format::error::ImageError;
use sandkeeper_image_format::manifest::Digesting;

use super::{PARTIAL, Store, if_exists, is_at};
use crate::store::types::{Committed, Expected, Opened};

/// The bytes that are buffered for one write.
const BUFFER_BYTES: usize = 1024 * 1024;

/// A partial blob, which is locked against other writers.
#[derive(Debug)]
pub(crate) struct Writer {
    store: Store,
    path: PathBuf,
    file: Arc<File>,
    expected: Expected,
    flushed: u64,
    /// The hash of what is flushed. `None`: an earlier attempt has written some of that.
    hash: Option<Box<Digesting<()>>>,
    buffer: Vec<u8>,
}

impl Store {
    pub(crate) fn written(&self, reference: &str) -> io::Result<i64> {
        Ok(if_exists(fs::metadata(self.path(PARTIAL, reference)))?.map_or(0, |blob| blob.len().cast_signed()))
    }
}

impl Writer {
    pub(crate) async fn open(
        store: &Store,
        reference: &str,
        expected: Expected,
    ) -> Result<Opened<Self>, ImageError> {
        let path = store.path(PARTIAL, reference);
        let open = move |store: &Store| {
            if store.size(&expected.digest)?.is_some() {
                return Ok(Opened::Exists);
            }
            // The file is not truncated, because it may hold the data of an earlier attempt.
            let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
            match file.try_lock() {
                // Between the open and the lock, another writer may have committed or discarded this file.
                Ok(()) if is_at(&file, &path)? => {}
                Ok(()) | Err(TryLockError::WouldBlock) => return Ok(Opened::Busy),
                Err(TryLockError::Error(error)) => return Err(error),
            }
            let flushed = file.metadata()?.len();
            let file = Arc::new(file);
            Ok(Opened::Writer(Self {
                store: store.clone(),
                path,
                file,
                expected,
                flushed,
                hash: None,
                buffer: Vec::new(),
            }))
        };
        store.run(open).await
    }

    pub(crate) fn offset(&self) -> u64 {
        self.flushed + self.buffer.len() as u64
    }

    pub(crate) fn restart(&mut self) {
        self.flushed = 0;
        self.buffer.clear();
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES { self.flush().await } else { Ok(()) }
    }

    pub(crate) async fn flush(&mut self) -> Result<(), ImageError> {
        let offset = self.flushed;
        let end = self.offset();
        let file = Arc::clone(&self.file);
        let path = self.path.clone();
        let bytes = std::mem::take(&mut self.buffer);
        let mut hash = if offset == 0 {
            Some(Box::new(Digesting::like(&self.expected.digest, ())))
        } else {
            self.hash.take()
        };
        let write = move |store: &Store| {
            // Small blobs are manifests, which a pull needs in order to evict other images.
            if end >= BUFFER_BYTES as u64
                && let Err(full) = store.check_space(end - offset)
            {
                return fs::remove_file(path).and(Err(full));
            }
            file.write_all_at(&bytes, offset)?;
            if let Some(hash) = &mut hash {
                hash.update(&bytes);
            }
            file.set_len(end).map(|()| (bytes, hash))
        };
        // The allocator is slow to reuse a large buffer that another thread has freed.
        (self.buffer, self.hash) = self.store.run(write).await?;
        self.buffer.clear();
        self.flushed = end;
        Ok(())
    }

    /// A blob that does not match is discarded.
    pub(crate) async fn commit(mut self) -> Result<Committed, ImageError> {
        self.flush().await?;
        let Self { store, path, file, expected, flushed: size, hash, .. } = self;
        let commit = move |store: &Store| {
            let digest = if let Some(hash) = hash {
                hash.finish()
            } else {
                let mut content =
                    Digesting::like(&expected.digest, io::BufReader::with_capacity(BUFFER_BYTES, &*file));
                io::copy(&mut content, &mut io::sink())?;
                content.finish()
            };
            let has_wrong_size = expected.size != 0 && expected.size != size;
            let has_wrong_digest = !expected.digest.is_empty() && expected.digest != digest;
            if has_wrong_size || has_wrong_digest {
                fs::remove_file(path)?;
                return Ok(Committed::Mismatch(format!("it has {size} bytes and the digest {digest}")));
            }
            file.sync_all()?;
            let _lock = store.lock()?;
            let blob = store.blob_path(&digest);
            // Replacing a blob would void the locks on it.
            if blob.exists() { fs::remove_file(path) } else { fs::rename(path, &blob) }?;
            file.unlock()?;
            store.protect(blob)?;
            Ok(Committed::As(digest))
        };
        store.run(commit).await
    }
}
