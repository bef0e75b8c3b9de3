//! Lets sandboxes share equal templates and labels in memory (`docs/develop/decisions/043-shared-templates.md`).

use std::collections::VecDeque;
use std::sync::Arc;

use crate::spec::shared_spec::SharedSpec;
use crate::state::{SandboxRecord, State};
use crate::values::text_map::Labels;

/// How many templates, and how many label sets, are cached. A new value is compared with each of them.
const MAX_RECENT: usize = 8;

/// The most recently used templates and labels. They are not replicated: interning only swaps equal values.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interner {
    templates: VecDeque<Arc<SharedSpec>>,
    labels: VecDeque<Labels>,
}

impl Interner {
    /// Makes a new record share equal values with earlier records.
    pub(crate) fn intern(&mut self, record: &mut SandboxRecord) {
        intern(&mut self.templates, &mut record.spec.value_mut_keeping_digest().template);
        if !record.status.labels.is_empty() {
            intern(&mut self.labels, &mut record.status.labels);
        }
    }
}

impl State {
    /// Makes a new record share equal values with recent records.
    pub(crate) fn intern(&mut self, record: &mut SandboxRecord) {
        Arc::make_mut(&mut self.interner).intern(record);
    }
}

/// `recent` is ordered most recently used first.
fn intern<T: Clone + Eq>(recent: &mut VecDeque<T>, value: &mut T) {
    let place = recent.iter().position(|known| known == value);
    if let Some(known) = place.and_then(|place| recent.remove(place)) {
        *value = known;
    }
    recent.truncate(MAX_RECENT - 1);
    recent.push_front(value.clone());
}

/// The cache does not affect the equality of states.
#[cfg(test)]
impl PartialEq for Interner {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_used_values_are_kept_and_others_evicted() {
        let mut recent = VecDeque::new();
        let mut interned = |number: usize| {
            let mut value = Arc::new(number);
            intern(&mut recent, &mut value);
            assert_eq!(*value, number);
            value
        };
        let often = interned(0);
        let once = interned(1);
        for other in 2..=MAX_RECENT {
            assert!(Arc::ptr_eq(&interned(0), &often));
            assert_eq!(Arc::strong_count(&once), 2);
            interned(other);
        }
        assert_eq!(Arc::strong_count(&once), 1);
    }
}
