//! Temporary link faults. Where faults overlap, the worst value of each property applies.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Conditions, Link, Quality, Shared};

/// Impairs links until it is dropped.
#[derive(Debug)]
#[must_use = "the links heal when the fault is dropped"]
pub struct LinkFault {
    shared: Arc<Shared>,
    number: u64,
    /// How often its links had held back data before the fault began.
    held: u64,
}

/// The active faults, by number.
pub(super) type LinkFaults = BTreeMap<u64, Conditions>;

impl LinkFault {
    pub(super) fn inject(shared: &Arc<Shared>, conditions: Conditions) -> Self {
        let held = shared.held_on(conditions.keys());
        let mut faults = shared.faults.lock();
        let number = faults.last_key_value().map_or(0, |(last, _)| last + 1);
        faults.insert(number, conditions);
        shared.conditions.send_replace(all_of(&faults));
        drop(faults);
        Self { shared: Arc::clone(shared), number, held }
    }

    /// Whether one of its cut links has held back data or a connection.
    pub fn has_held(&self) -> bool {
        let links: Vec<Link> = self
            .shared
            .faults
            .lock()
            .get(&self.number)
            .into_iter()
            .flat_map(|conditions| conditions.keys().copied())
            .collect();
        self.shared.held_on(&links) > self.held
    }
}

impl Drop for LinkFault {
    fn drop(&mut self) {
        let mut faults = self.shared.faults.lock();
        faults.remove(&self.number);
        self.shared.conditions.send_replace(all_of(&faults));
    }
}

fn all_of(faults: &LinkFaults) -> Conditions {
    let mut all = Conditions::new();
    for (link, quality) in faults.values().flatten() {
        let known: &mut Quality = all.entry(*link).or_default();
        *known = known.or_worse(*quality);
    }
    all
}

impl Quality {
    fn or_worse(self, other: Self) -> Self {
        Self {
            cut: self.cut || other.cut,
            delay: self.delay.max(other.delay),
            rate: self.rate.into_iter().chain(other.rate).min(),
            loss: self.loss.max(other.loss),
        }
    }
}
