//! Bounds the number of connections.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// Counts what is open, for each owner and in total.
pub(super) struct Slots<K> {
    per_owner: usize,
    total: usize,
    counts: Arc<Mutex<Counts<K>>>,
}

struct Counts<K> {
    total: usize,
    by_owner: HashMap<K, usize>,
}

/// Counted until it is dropped.
pub(super) struct Slot<K: Eq + Hash> {
    owner: K,
    counts: Arc<Mutex<Counts<K>>>,
}

impl<K: Clone + Eq + Hash> Slots<K> {
    pub(super) fn new(per_owner: usize, total: usize) -> Self {
        Self { per_owner, total, counts: Arc::new(Mutex::new(Counts { total: 0, by_owner: HashMap::new() })) }
    }

    /// `None`: a limit is reached.
    pub(super) fn take(&self, owner: K) -> Option<Slot<K>> {
        let mut counts = self.counts.lock();
        if counts.total >= self.total || counts.by_owner.get(&owner).is_some_and(|own| *own >= self.per_owner)
        {
            return None;
        }
        counts.total += 1;
        *counts.by_owner.entry(owner.clone()).or_default() += 1;
        Some(Slot { owner, counts: Arc::clone(&self.counts) })
    }
}

impl<K: Eq + Hash> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        match counts.by_owner.get_mut(&self.owner) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(counts.by_owner.remove(&self.owner)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_limited_for_each_owner_and_in_total() {
        let slots = Slots::new(2, 3);
        let mut taken: Vec<_> = "aaabb".chars().map(|owner| slots.take(owner)).collect();
        assert_eq!(taken.iter().map(Option::is_some).collect::<Vec<_>>(), [true, true, false, true, false]);
        taken[0] = None;
        assert!(slots.take('a').is_some());
        drop(taken);
        assert!(slots.counts.lock().by_owner.is_empty());
    }
}
