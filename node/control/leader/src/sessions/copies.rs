//! Which agents have a copy of which volume. An event about a volume can make a copy obsolete on an agent that the
//! event does not name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_statemachine::VolumeId;

use super::dirty::{Dirty, DirtyVolumes};

/// The workers to wake for each volume. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct CopyIndex {
    inner: Arc<Mutex<Index>>,
}

#[derive(Debug, Default)]
struct Index {
    /// By volume and subscription.
    workers: BTreeMap<(VolumeId, u64), Arc<Dirty>>,
    subscriptions: u64,
}

/// One worker's entries in the index. They are removed when this is dropped.
#[derive(Debug)]
pub(crate) struct CopySubscription {
    index: CopyIndex,
    number: u64,
    dirty: Arc<Dirty>,
    volumes: BTreeSet<VolumeId>,
}

impl CopyIndex {
    /// A subscription without volumes.
    pub(crate) fn subscribe(&self, dirty: Arc<Dirty>) -> CopySubscription {
        let mut index = self.inner.lock();
        index.subscriptions += 1;
        CopySubscription { index: self.clone(), number: index.subscriptions, dirty, volumes: BTreeSet::new() }
    }

    /// Wakes the workers whose agents have a copy of the volume.
    pub(crate) fn wake(&self, volume: VolumeId) {
        let index = self.inner.lock();
        index
            .workers
            .range((volume, 0)..=(volume, u64::MAX))
            .for_each(|(_, dirty)| dirty.mark_volumes(DirtyVolumes::one(volume)));
    }
}

impl CopySubscription {
    /// Replaces the volumes that wake this worker.
    pub(crate) fn set(&mut self, volumes: &BTreeSet<VolumeId>) {
        for volume in &self.volumes ^ volumes {
            self.set_one(volume, volumes.contains(&volume));
        }
    }

    /// Sets whether a volume wakes this worker.
    pub(crate) fn set_one(&mut self, volume: VolumeId, wakes: bool) {
        if wakes && self.volumes.insert(volume) {
            self.index.inner.lock().workers.insert((volume, self.number), Arc::clone(&self.dirty));
        } else if !wakes && self.volumes.remove(&volume) {
            self.index.inner.lock().workers.remove(&(volume, self.number));
        }
    }
}

impl Drop for CopySubscription {
    fn drop(&mut self) {
        self.set(&BTreeSet::new());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_volume_wakes_only_its_current_subscribers() {
        let index = CopyIndex::default();
        let dirty = Arc::new(Dirty::default());
        let wakes = |volume| {
            index.wake(VolumeId::from_u128(volume));
            dirty.take().now_or_never().is_some_and(|marked| !marked.volumes.is_empty())
        };
        let mut subscription = index.subscribe(Arc::clone(&dirty));
        subscription.set(&[1, 2].map(VolumeId::from_u128).into());
        assert_eq!([1, 2, 3].map(wakes), [true, true, false]);
        subscription.set(&[2, 3].map(VolumeId::from_u128).into());
        assert_eq!([1, 2, 3].map(wakes), [false, true, true]);
        drop(subscription);
        assert!(index.inner.lock().workers.is_empty());
    }
}
