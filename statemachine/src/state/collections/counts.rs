//! Sums by key, for indexes that replace a scan.

use imbl::OrdMap;

/// A key whose sum is zero has no entry.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::state) struct Counts<K: Ord>(OrdMap<K, u64>);

impl<K: Ord> Default for Counts<K> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<K: Ord + Clone> Counts<K> {
    pub(in crate::state) fn add(&mut self, key: &K, change: i64) {
        match self.get(key).wrapping_add_signed(change) {
            0 => self.0.remove(key),
            sum => self.0.insert(key.clone(), sum),
        };
    }

    pub(in crate::state) fn get(&self, key: &K) -> u64 {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub(in crate::state) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }
}
