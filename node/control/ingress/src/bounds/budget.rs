//! A shared budget. When it is exceeded, the namespace that holds the most loses its oldest holders.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sandkeeper_statemachine::Label;
use tokio_util::sync::CancellationToken;

/// Holders without a namespace, such as operators and agents, are not evicted from this fraction of a budget.
const RESERVE: usize = 8;

/// Something that can give up what it holds.
pub trait Holder: Send + Sync {
    /// Frees what the holder was charged for, and fails its work.
    fn evict(&self);
}

impl Holder for CancellationToken {
    fn evict(&self) {
        self.cancel();
    }
}

/// A bound on the sum of all [`Charge`]s.
#[derive(Debug)]
pub struct Budget {
    capacity: usize,
    charges: Mutex<Charges>,
}

#[derive(Debug, Default)]
struct Charges {
    total: usize,
    last_ticket: u64,
    by_namespace: BTreeMap<Option<Label>, Held>,
}

impl Charges {
    fn remove(&mut self, namespace: Option<Label>, ticket: u64) -> Option<Weak<dyn Holder>> {
        let Entry::Occupied(mut entry) = self.by_namespace.entry(namespace) else { return None };
        let held = entry.get_mut();
        let Holding { amount, holder } = held.by_ticket.remove(&ticket)?;
        held.total -= amount;
        self.total -= amount;
        if held.by_ticket.is_empty() {
            entry.remove();
        }
        Some(holder)
    }
}

/// The charges of one namespace.
#[derive(Debug, Default)]
struct Held {
    total: usize,
    /// Oldest first.
    by_ticket: BTreeMap<u64, Holding>,
}

#[derive(Debug)]
struct Holding {
    amount: usize,
    holder: Weak<dyn Holder>,
}

impl Budget {
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, charges: Mutex::default() })
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// A charge of zero for `holder`.
    pub fn charge(self: &Arc<Self>, holder: Weak<dyn Holder>) -> Charge {
        Charge { budget: Arc::clone(self), holder, namespace: None, ticket: 0, amount: 0 }
    }

    /// Evicts holders until the rest fit. The caller must not hold a lock that [`Holder::evict`] takes.
    pub fn enforce(&self) {
        while let Some(oldest) = self.pop_excess() {
            if let Some(holder) = oldest.upgrade() {
                holder.evict();
            }
        }
    }

    fn pop_excess(&self) -> Option<Weak<dyn Holder>> {
        let mut charges = self.charges.lock();
        if charges.total <= self.capacity {
            return None;
        }
        let reserve = self.capacity / RESERVE;
        let exposed =
            charges.by_namespace.iter().filter(|(name, held)| name.is_some() || held.total > reserve);
        let (namespace, held) = exposed.max_by_key(|(_, held)| held.total)?;
        let namespace = namespace.clone();
        let oldest = *held.by_ticket.keys().next()?;
        charges.remove(namespace, oldest)
    }

    #[cfg(test)]
    pub(super) fn total(&self) -> usize {
        self.charges.lock().total
    }
}

/// One holder's part of a [`Budget`]. Its age counts from when it last rose from zero.
pub struct Charge {
    budget: Arc<Budget>,
    holder: Weak<dyn Holder>,
    namespace: Option<Label>,
    ticket: u64,
    amount: usize,
}

impl Charge {
    /// Sets the amount to zero, and counts later amounts against `namespace`.
    pub fn restart_in(&mut self, namespace: &Label) {
        self.set(0);
        self.namespace = Some(namespace.clone());
    }

    /// Changes the amount. Returns whether the budget is exceeded, so that [`Budget::enforce`] is due.
    pub fn set(&mut self, amount: usize) -> bool {
        if amount == self.amount {
            return false;
        }
        let mut charges = self.budget.charges.lock();
        if self.amount == 0 {
            charges.last_ticket += 1;
            self.ticket = charges.last_ticket;
        } else {
            charges.remove(self.namespace.clone(), self.ticket);
        }
        if amount > 0 {
            let held = charges.by_namespace.entry(self.namespace.clone()).or_default();
            held.by_ticket.insert(self.ticket, Holding { amount, holder: Weak::clone(&self.holder) });
            held.total += amount;
            charges.total += amount;
        }
        self.amount = amount;
        charges.total > self.budget.capacity
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    impl Holder for AtomicBool {
        fn evict(&self) {
            self.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn the_oldest_charge_is_evicted_even_if_it_grew_last() {
        let budget = Budget::new(10);
        let holders = [(); 3].map(|()| Arc::new(AtomicBool::new(false)));
        let mut charges =
            holders.each_ref().map(|holder| budget.charge(Arc::<AtomicBool>::downgrade(holder)));
        assert!(charges.iter_mut().all(|charge| !charge.set(3)));
        // The first starts again, so the second is now the oldest.
        charges[0].set(0);
        charges[0].set(3);
        assert!(charges[1].set(5));
        budget.enforce();
        assert_eq!(holders.each_ref().map(|holder| holder.load(Ordering::Relaxed)), [false, true, false]);
        assert_eq!(budget.total(), 6);
        drop(charges);
        assert_eq!(budget.total(), 0);
    }
}
