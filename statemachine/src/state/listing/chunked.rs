//! A persistent sorted set that takes little more memory than its items. An `OrdSet` allocates whole leaves, and leaves
//! them half empty if items arrive in order.

use std::sync::Arc;

use imbl::OrdMap;

/// A chunk is split when it exceeds this. Changing a shared chunk copies it.
const MAX_CHUNK: usize = 64;

/// A type with a smallest value.
pub(super) trait Least: Ord + Clone {
    const LEAST: Self;
}

/// Each chunk is sorted and not empty. It has the items from its key up to the next key.
#[derive(Clone, Debug)]
pub(super) struct ChunkedSet<T: Ord>(OrdMap<T, Arc<Vec<T>>>);

impl<T: Ord> Default for ChunkedSet<T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

/// The division into chunks depends on the order of the changes, so only the items are compared.
impl<T: Least> PartialEq for ChunkedSet<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Least> FromIterator<T> for ChunkedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut items: Vec<T> = items.into_iter().collect();
        items.sort_unstable();
        items.dedup();
        Self(items.chunks(MAX_CHUNK).map(|chunk| (chunk[0].clone(), Arc::new(chunk.to_vec()))).collect())
    }
}

impl<T: Least> ChunkedSet<T> {
    pub(super) fn insert(&mut self, item: T) {
        let Some((_, chunk)) = self.0.get_prev_mut(&item) else {
            self.0.insert(T::LEAST, Arc::new(vec![item]));
            return;
        };
        let Err(at) = chunk.binary_search(&item) else { return };
        if let Some(own) = Arc::get_mut(chunk) {
            own.reserve_exact(1);
            own.insert(at, item);
        } else {
            *chunk = Arc::new([&chunk[..at], &[item], &chunk[at..]].concat());
        }
        if chunk.len() > MAX_CHUNK {
            let lower = Arc::make_mut(chunk);
            let upper = lower.split_off(MAX_CHUNK / 2);
            lower.shrink_to_fit();
            self.0.insert(upper[0].clone(), Arc::new(upper));
        }
    }

    pub(super) fn remove(&mut self, item: &T) {
        let Some((key, chunk)) = self.0.get_prev_mut(item) else { return };
        let Ok(at) = chunk.binary_search(item) else { return };
        if chunk.len() == 1 {
            let key = key.clone();
            self.0.remove(&key);
            return;
        }
        let chunk = Arc::make_mut(chunk);
        chunk.remove(at);
        if chunk.len() < chunk.capacity() / 2 {
            chunk.shrink_to_fit();
        }
    }

    /// The items that are greater than `low` and less than `high`, as consecutive slices.
    pub(super) fn between(&self, low: T, high: T) -> impl DoubleEndedIterator<Item = &[T]> {
        let first = self.0.get_prev(&low).map_or(&low, |(key, _)| key).clone();
        let chunks = (low < high).then(|| self.0.range(first..high.clone()));
        chunks.into_iter().flatten().map(move |(key, chunk)| {
            // Only the first and the last chunk need a search.
            let start = if *key > low { 0 } else { chunk.partition_point(|item| *item <= low) };
            let is_inside = chunk.last().is_some_and(|last| *last < high);
            let end = if is_inside { chunk.len() } else { chunk.partition_point(|item| *item < high) };
            &chunk[start..end]
        })
    }

    fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.values().flat_map(|chunk| chunk.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    impl Least for u16 {
        const LEAST: Self = 0;
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn behaves_like_a_btree_set_and_leaves_clones_unchanged(
            initial in vec(0..2000u16, 0..300),
            runs in vec((any::<bool>(), 0..2000u16, 0..300u16), 0..30),
            low in 0..2300u16,
            high in 0..2300u16,
        ) {
            let mut model: BTreeSet<u16> = initial.iter().copied().collect();
            let mut set: ChunkedSet<u16> = initial.into_iter().collect();
            for (inserts, first, count) in runs {
                let old_set = set.clone();
                let old_model = model.clone();
                for item in (first..first + count).rev() {
                    if inserts {
                        set.insert(item);
                        model.insert(item);
                    } else {
                        set.remove(&item);
                        model.remove(&item);
                    }
                }
                prop_assert!(old_set.iter().eq(&old_model));
                prop_assert!(set.iter().eq(&model));
                prop_assert!(set.0.values().all(|chunk| (1..=MAX_CHUNK).contains(&chunk.len())));
                let expected = || model.iter().filter(|item| low < **item && **item < high);
                prop_assert!(set.between(low, high).flatten().eq(expected()));
                prop_assert!(set.between(low, high).flatten().rev().eq(expected().rev()));
            }
        }
    }
}
