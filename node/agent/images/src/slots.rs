//! Limits concurrent downloads, unpacks and builds, with a share for each namespace.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A resource, and the namespace if the semaphore is that of a share.
type Key = (String, Option<String>);

/// Each resource, such as a registry, has its own slots, so that a slow one does not delay the others.
#[derive(Debug)]
pub struct Slots {
    total: usize,
    share: usize,
    /// The semaphores that are in use.
    semaphores: Mutex<HashMap<Key, Weak<Semaphore>>>,
}

impl Slots {
    /// One namespace holds at most `share` of the `total`.
    pub fn new(total: usize, share: usize) -> Self {
        Self { total, share, semaphores: Mutex::default() }
    }

    /// Waits for a slot. Only a namespace's share competes with others, so its backlog does not delay them.
    pub async fn take(&self, resource: &str, namespace: &str) -> [OwnedSemaphorePermit; 2] {
        let own = self.acquire((resource.to_owned(), Some(namespace.to_owned())), self.share).await;
        [own, self.acquire((resource.to_owned(), None), self.total).await]
    }

    async fn acquire(&self, key: Key, size: usize) -> OwnedSemaphorePermit {
        let semaphore = {
            let mut semaphores = self.semaphores.lock();
            semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            let found = semaphores.get(&key).and_then(Weak::upgrade);
            let semaphore = found.unwrap_or_else(|| Arc::new(Semaphore::new(size)));
            semaphores.insert(key, Arc::downgrade(&semaphore));
            semaphore
        };
        semaphore.acquire_owned().await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_namespace_gets_a_share_of_each_resource() {
        let slots = Slots::new(3, 2);
        let take_all = |(resource, namespace)| -> Vec<_> {
            std::iter::from_fn(|| slots.take(resource, namespace).now_or_never()).collect()
        };
        let held = [("slow", "a"), ("slow", "b"), ("slow", "c"), ("good", "a")].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [2, 1, 0, 2]);
        drop(held);
        let _held = take_all(("another", "a"));
        assert_eq!(slots.semaphores.lock().len(), 2);
    }
}
