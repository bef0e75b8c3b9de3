//! The buffers for pack data, shared by all transfers of a store.
//!
//! The pool bounds memory however many transfers run. It also avoids allocating a large buffer on one thread and
//! freeing it on another: the allocator reclaims those so late that four downloads held over 1 GiB.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;

/// The size of every part of a blob but the last. This is a stored format.
pub const BLOB_PART_BYTES: usize = 2 << 20;

const BUFFERS: usize = 8;
/// The most unused buffers that a pool keeps.
const IDLE: usize = 32;

/// Enough for a pack of the largest blocks. Pages that are never written take no memory.
const CAPACITY: usize = 9 << 20;

#[derive(Clone)]
pub(crate) struct Pool {
    permits: Arc<Semaphore>,
    idle: Arc<Mutex<Vec<Vec<u8>>>>,
    capacity: usize,
}

/// A buffer that returns to its pool when it is dropped.
pub(crate) struct Buffer {
    pub bytes: Vec<u8>,
    pool: Pool,
    _permit: OwnedSemaphorePermit,
}

impl Pool {
    pub fn new() -> Self {
        Self { permits: Arc::new(Semaphore::new(BUFFERS)), idle: Arc::default(), capacity: CAPACITY }
    }

    /// A pool that never waits, for a caller that bounds its own transfers.
    pub fn unlimited(capacity: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)), idle: Arc::default(), capacity }
    }

    /// Waits for an empty buffer, in order of arrival. A holder keeps one for a single request, which has a deadline.
    pub async fn take(&self) -> Result<Buffer, Error> {
        let permit = self.permits.clone().acquire_owned().await.map_err(|_| Error::Shutdown)?;
        let bytes = self.idle.lock().pop().unwrap_or_else(|| Vec::with_capacity(self.capacity));
        Ok(Buffer { bytes, pool: self.clone(), _permit: permit })
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(self.pool.capacity);
        let mut idle = self.pool.idle.lock();
        if idle.len() < IDLE {
            idle.push(std::mem::take(&mut self.bytes));
        }
    }
}
