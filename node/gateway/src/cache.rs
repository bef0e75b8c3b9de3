//! Caches the cluster's responses briefly, so that a burst of requests makes few calls.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// A full cache is emptied.
const MAX_ENTRIES: usize = 16_384;

/// Values that expire.
pub(crate) struct Cache<V, E> {
    lifetime: Duration,
    entries: Mutex<HashMap<String, Entry<V>>>,
    reads: Mutex<HashMap<String, Weak<Read<V, E>>>>,
}

struct Entry<V> {
    /// When its read began.
    since: Instant,
    value: V,
}

/// A read in progress, shared by the callers that wait for it.
struct Read<V, E> {
    since: Instant,
    result: OnceCell<Result<V, E>>,
}

impl<V: Clone, E: Clone> Cache<V, E> {
    pub(crate) fn new(lifetime: Duration) -> Self {
        Self { lifetime, entries: Mutex::default(), reads: Mutex::default() }
    }

    /// Whether the key has a value, which may have expired.
    pub(crate) fn contains(&self, key: &str) -> bool {
        self.entries.lock().contains_key(key)
    }

    pub(crate) fn remove(&self, key: &str) {
        self.entries.lock().remove(key);
    }

    /// The cached value, or else the result of `read`. Its lifetime begins before the read. Errors are not cached.
    ///
    /// Concurrent callers share one read. Otherwise a slow cluster would get a call from each, and slow down further.
    pub(crate) async fn get_or(&self, key: &str, read: impl Future<Output = Result<V, E>>) -> Result<V, E> {
        if let Some(value) = self.fresh(key) {
            return Ok(value);
        }
        let shared = self.join_read(key);
        let read_and_keep = async || {
            let value = read.await?;
            insert(&mut self.entries.lock(), key, Entry { since: shared.since, value: value.clone() });
            Ok(value)
        };
        shared.result.get_or_init(read_and_keep).await.clone()
    }

    fn fresh(&self, key: &str) -> Option<V> {
        let entries = self.entries.lock();
        entries
            .get(key)
            .filter(|entry| entry.since.elapsed() < self.lifetime)
            .map(|entry| entry.value.clone())
    }

    /// The read in progress if its result would still be fresh, or else a new one.
    fn join_read(&self, key: &str) -> Arc<Read<V, E>> {
        let mut reads = self.reads.lock();
        let current = reads.get(key).and_then(Weak::upgrade);
        let is_usable =
            |read: &Arc<Read<V, E>>| read.since.elapsed() < self.lifetime && !read.result.initialized();
        current.filter(is_usable).unwrap_or_else(|| {
            let read = Arc::new(Read { since: Instant::now(), result: OnceCell::new() });
            insert(&mut reads, key, Arc::downgrade(&read));
            read
        })
    }
}

fn insert<T>(map: &mut HashMap<String, T>, key: &str, value: T) {
    if map.len() >= MAX_ENTRIES {
        map.clear();
    }
    map.insert(key.to_owned(), value);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn concurrent_callers_share_one_read_and_only_a_value_is_kept() {
        let cache = Cache::new(Duration::from_secs(600));
        let reads = AtomicUsize::new(0);
        let get = |result: Result<u8, u8>| {
            let reads = &reads;
            cache.get_or("key", async move {
                reads.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
                result
            })
        };
        assert_eq!(join_all([Err(1), Ok(2)].map(get)).await, [Err(1), Err(1)]);
        assert!(!cache.contains("key"));
        assert_eq!(join_all([Ok(3), Ok(4)].map(get)).await, [Ok(3), Ok(3)]);
        assert_eq!(get(Ok(5)).await, Ok(3));
        assert_eq!(reads.load(Ordering::Relaxed), 2);
    }
}
